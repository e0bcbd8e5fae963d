"""A small Django project, which `test_django_twin.py` runs on two back ends."""

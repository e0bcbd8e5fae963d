"""A pytest plugin that disables Hypothesis shrinking during mutant trials.

It is loaded with `-p` before any test is imported, so tests with custom settings inherit it.
"""

from hypothesis import Phase, settings

settings.register_profile("trial", phases=(Phase.explicit, Phase.generate), database=None)
settings.load_profile("trial")

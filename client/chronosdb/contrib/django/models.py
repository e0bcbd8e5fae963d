"""No models. Django sends its migration signals only for applications that have this module."""

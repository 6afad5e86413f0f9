"""The version of topokit."""

__version__ = "0.13.0"

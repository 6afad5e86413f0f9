"""The version of topokit."""

__version__ = "0.17.0"

"""The version of topokit."""

__version__ = "0.20.0"

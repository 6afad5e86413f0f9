"""The version of topokit."""

__version__ = "0.16.0"

"""The version of topokit."""

__version__ = "0.19.0"

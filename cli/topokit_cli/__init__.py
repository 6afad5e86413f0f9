"""The ``topokit`` command line, with one module per command."""

"""One file or folder for each command. In a folder, start with ``command.py``."""

"""Code that tests share. Workers are here because processes can only be given functions of importable modules."""

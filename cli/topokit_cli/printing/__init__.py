"""How results, notes and progress reach a terminal or a pipe."""

"""The way from a name, a function, a file or a graph to a schedule."""

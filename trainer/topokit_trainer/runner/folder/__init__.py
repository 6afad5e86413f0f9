"""The folder of a run: what it holds, its lock, and whether its run is the requested one."""

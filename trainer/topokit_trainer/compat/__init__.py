"""Keeps the files of released versions working: their states, checkpoints, logs, runs and schedules."""

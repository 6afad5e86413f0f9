"""Compute all metrics of a schedule in one report, and compare schedules."""

from topokit.analysis import lines  # importing it registers the lines that each report prints
from topokit.analysis.analyzer import analyze

__all__ = ["analyze", "lines"]

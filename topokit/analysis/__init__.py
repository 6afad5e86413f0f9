"""Compute all metrics of a schedule in one report, and compare schedules."""

from topokit.analysis.analyzer import analyze

__all__ = ["analyze"]

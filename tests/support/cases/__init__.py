"""Inputs that many tests share: schedules, models, data and grids of options."""

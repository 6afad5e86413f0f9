"""How fast a pairwise schedule agrees, with and without A²CiD², if its edges fire on Poisson clocks.

A *round* is the averaging of one pair. A *step* is the time of one gradient, in which the rates are given.
"""

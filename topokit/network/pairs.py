"""Pairs of link ends with their bandwidths and latencies, stored by column."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from topokit.matrix import BoolArray, FloatArray, IntArray


class Pairs(NamedTuple):
    """One entry per measurement, or per link.

    Attributes
    ----------
    source, target
        Indices into a list of link ends.
    line
        The line of the file.
    bandwidth, latency
        Bytes per second, and one-way seconds. NaN means that there is no value.
    """

    source: IntArray
    target: IntArray
    line: IntArray
    bandwidth: FloatArray
    latency: FloatArray

    @property
    def keys(self) -> IntArray:
        """One number for each source and target."""
        return (self.source << 32) | self.target

    @property
    def is_linked(self) -> BoolArray:
        """Whether each entry has a bandwidth, or a latency if no entry has a bandwidth."""
        has_bandwidth = ~np.isnan(self.bandwidth)
        return has_bandwidth if has_bandwidth.any() else ~np.isnan(self.latency)

    def select(self, entries: IntArray | BoolArray) -> Pairs:
        """Return some of the entries."""
        return Pairs._make(column[entries] for column in self)

    def reverse(self) -> Pairs:
        """Return the entries with the source and the target exchanged."""
        return self._replace(source=self.target, target=self.source)

    def latencies_of(self, others: Pairs) -> FloatArray:
        """Look up the latency of each of the `others` among these entries, which must be distinct."""
        entries = find_keys(self.keys, others.keys)
        return np.where(entries >= 0, self.latency[entries], np.nan)


def find_keys(keys: IntArray, wanted: IntArray) -> IntArray:
    """Return the index of each `wanted` key among one or more `keys`, or -1 if it is not there."""
    order = np.argsort(keys)
    places = np.searchsorted(keys[order], wanted).clip(max=len(keys) - 1)
    return np.where(keys[order[places]] == wanted, order[places], -1)


def concatenate_pairs(parts: Sequence[Pairs]) -> Pairs:
    """Join the entries of one or more parts."""
    return Pairs._make(map(np.concatenate, zip(*parts, strict=True)))


def merge_repeated_pairs(measured: Pairs) -> tuple[Pairs, BoolArray]:
    """Return each pair once, at its first line and with its medians. Also return which have several values."""
    _, first_entries, groups = np.unique(measured.keys, return_index=True, return_inverse=True)
    if len(first_entries) == len(groups):
        return measured, np.zeros(len(groups), dtype=bool)
    bandwidth, num_bandwidths = _median_by_group(measured.bandwidth, groups)
    latency, num_latencies = _median_by_group(measured.latency, groups)
    merged = measured.select(first_entries)._replace(bandwidth=bandwidth, latency=latency)
    is_repeated = np.maximum(num_bandwidths, num_latencies) > 1
    file_order = np.argsort(first_entries)
    return merged.select(file_order), is_repeated[file_order]


def _median_by_group(values: FloatArray, groups: IntArray) -> tuple[FloatArray, IntArray]:
    """Return the median and the number of each group's values, without NaN. An empty group has the median NaN."""
    ordered = values[np.lexsort((values, groups))]  # NaN comes last in its group
    sizes = np.bincount(groups)
    starts = np.cumsum(sizes) - sizes
    num_values = np.bincount(groups[~np.isnan(values)], minlength=len(sizes))
    lower = ordered[starts + (num_values - 1).clip(min=0) // 2]
    upper = ordered[starts + num_values // 2]
    return (lower + upper) / 2, num_values

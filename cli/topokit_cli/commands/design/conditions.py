"""The options with which ``topokit train`` gets the labels and the failures that a schedule was designed for."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from topokit_cli.commands.design.race import NON_IID_SETTINGS
from topokit_cli.options.shared import header_for_table, header_of_rates
from topokit_trainer.runner.catalog import DIGIT_CLASSES, DIGIT_SAMPLES

if TYPE_CHECKING:
    from topokit import Schedule
    from topokit.request import Request
    from topokit_cli.commands.design.options import DesignOptions


def train_condition_options(schedule: Schedule, request: Request, options: DesignOptions) -> dict[str, Any]:
    """Return the options for the request's labels, and for its failures unless the schedule has them."""
    conditions: dict[str, Any] = {"label_counts": options.label_counts}
    headers = [header_for_table("label_counts", options.header)]
    if options.label_counts is None and request.form.for_training:
        conditions |= NON_IID_SETTINGS
    if omits_requested_failures(schedule, request):
        conditions["link_failures"] = options.graph if request.is_measured else options.link_failures
        conditions["node_failures"] = options.node_failures
        if not isinstance(request.link_failures, float | int):
            headers.append(header_of_rates(options.header))
    return conditions | {"header": headers}


def omits_requested_failures(schedule: Schedule, request: Request) -> bool:
    """Return whether the request has failures, but the schedule has none. The winner of a ranking never has any."""
    return any(request.failures) and schedule.kind != "failures"


def default_dataset_shortage(request: Request) -> str:
    """Return what the default dataset has too few of for this request, or an empty string."""
    if request.label_counts is not None and request.label_counts.counts.shape[1] > DIGIT_CLASSES:
        return "classes"
    if request.nodes > DIGIT_SAMPLES:
        return "samples"
    return ""

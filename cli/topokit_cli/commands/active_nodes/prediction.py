"""The output of ``topokit active-nodes`` without training: the recommendation beside the paper's bound."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any

from topokit.errors import join_with_and
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Block, Code, Result, Table, View

if TYPE_CHECKING:
    from topokit.topologies.teleportation.active_nodes import ActiveNodes

RULE_NOTE = (
    "topokit's rule takes the fewest active nodes that average out almost as much gradient noise as any number does. "
    "It compares the numbers on one topology, and does not predict the loss of different topologies."
)


@dataclass(frozen=True)
class PredictionResult(Result):
    """The recommended number of active nodes and that of the bound, for each inner topology."""

    optima: Sequence[ActiveNodes]
    has_constants: bool  # whether any constant of the bound is known
    has_problem: bool  # whether the task is a convex problem, to which the rule was not fitted
    missing_flags: Sequence[str]  # the bound's unknown constants
    design_command: Callable[[str, int], str]  # creates the schedule of an inner topology and a number

    @property
    def chosen(self) -> ActiveNodes:
        """The result of the best inner topology."""
        from topokit.topologies.teleportation.active_nodes import recommended_inner_result

        return recommended_inner_result(self.optima)

    @property
    def bound_decides(self) -> bool:
        """Whether the bound has raised the number of topokit's rule."""
        return self.chosen.active > self.chosen.rule_active

    @property
    def cheapest(self) -> ActiveNodes | None:
        """Another topology with fewer messages, which the rule cannot tell apart. It trains to a higher loss."""
        from topokit.topologies.teleportation.active_nodes import cheapest_equal_result

        return None if self.bound_decides else cheapest_equal_result(self.optima)

    def headline(self) -> str:
        """Return the number of active nodes, and their topology."""
        if self.bound_decides:
            basis = "Starting point" if self.missing_flags else "By the convergence bound"
        elif self.has_problem and self.chosen.less_noisy is not None:  # a problem's loss is proportional to the noise
            basis = "Starting point"
        else:
            basis = "Recommended"
        return f"{basis}: {self.chosen.active} of {self.chosen.nodes} nodes active on {self.chosen.inner}."

    def print_json(self) -> None:
        """Print the predictions and the bounds of all compared numbers."""
        out.json([self._as_json(optimum) for optimum in self.optima], indent=2)

    def _as_json(self, optimum: ActiveNodes) -> dict[str, Any]:
        values = asdict(optimum)
        plan = values.pop("plan")
        candidate = values.pop("candidate")
        cheapest = self.cheapest
        return {
            **values,
            "recommended": optimum.recommended,
            "rule_active": optimum.rule_active,
            "gradients_saved": optimum.gradients_saved,
            "messages_saved": optimum.messages_saved,
            "search": plan | {"candidate": candidate},
            "basis": "starting point" if self.missing_flags else "bound",
            "chosen": self.chosen.active if optimum is self.chosen else None,
            "cheapest": cheapest.active if cheapest and cheapest.inner == optimum.inner else None,
        }

    def blocks(self, view: View) -> Iterator[Block]:
        """Yield the savings, and both numbers for each topology. The full view adds the details of the bound."""
        from topokit.topologies.teleportation.active_nodes import conclusion

        if not self.bound_decides:
            yield _describe_savings(self.chosen)
        cheapest = self.cheapest
        if cheapest is not None:
            yield (
                f"For fewer bytes, {cheapest.inner} with {cheapest.active} active sends only "
                f"{cheapest.prediction.messages:.0f} messages per step. Expect a higher loss."
            )
            yield Code(self.design_command(cheapest.inner, cheapest.active))
        rows = [self._table_row(optimum) for optimum in self.optima]
        yield Table.of_records(rows, title="Active nodes, by topokit's rule and by the paper's worst-case bound:")
        if view is not View.SHORT:
            unknown = " (unknown constants are set to 1)" if self.missing_flags else ""
            yield f"{conclusion(self.optima)}{unknown}."
            yield Table.of_records([_row_of_bound(optimum) for optimum in self.optima])
        yield ""  # notes follow

    def _table_row(self, optimum: ActiveNodes) -> dict[str, object]:
        """Return a topology's row. The number that decides comes first."""
        is_chosen = optimum is self.chosen
        if self.bound_decides:
            return {
                "topology": optimum.inner,
                "paper's bound": optimum.bound_active,
                "squared gradient": optimum.bound,
                "topokit's rule": optimum.rule_active,
                "": f"the bound's {self.chosen.active} is chosen" if is_chosen else "",
            }
        return {
            "topology": optimum.inner,
            "topokit's rule": optimum.rule_active,
            "": "chosen" if is_chosen else "",  # at the end, it would seem to mark the bound's number
            "messages per step": round(replace(optimum, active=optimum.rule_active).prediction.messages),
            "paper's bound": optimum.bound_active,
        }

    def note_caveats(self) -> None:
        """Say which numbers were skipped, and where the answer comes from."""
        for optimum in self.optima:
            out.notes(optimum.inner, optimum.notes)
        if self.bound_decides:
            self._note_bound_caveats()
        else:
            self._note_rule()
        if self.chosen.inner != "complete" and any(optimum.inner == "complete" for optimum in self.optima):
            out.note("The complete graph is not chosen: an all-reduce gives the same mean with fewer bytes.")

    def _note_rule(self) -> None:
        out.note(RULE_NOTE)
        if self.has_constants:
            out.note(
                "The paper's bound decides only if it asks for more nodes, because its number can be far too small."
            )
        less_noisy = self.chosen.less_noisy
        if less_noisy is not None:
            out.note(
                f"{less_noisy.active} active nodes would at least halve the remaining noise. If noise limits your "
                "loss, more nodes train better; --search measures that."
            )
        if len(self.optima) > 1:
            out.note("The topology with the lowest noise is chosen. To compare losses, name some, and add --search.")

    def _note_bound_caveats(self) -> None:
        from topokit.topologies.teleportation.active_nodes import BOUND_TIE_FACTOR

        best = self.chosen
        if best.bounds.min() < best.bound:
            out.note(
                f"All {best.nodes} nodes are preferred: their bound is at most {BOUND_TIE_FACTOR} times that of fewer "
                "nodes, which counts as equal because the bound omits constant factors."
            )
        if self.missing_flags:
            out.note(f"This starting point comes from the bound with {join_with_and(self.missing_flags)} set to 1.")
        out.note(f"The paper's bound decides, because it asks for more than the {best.rule_active} of topokit's rule.")


def _describe_savings(result: ActiveNodes) -> str:
    if result.active == result.nodes:
        return f"The next smaller candidate, {result.predictions[-2].active}, is predicted to train worse."
    gradients = f"{_format_share(result.gradients_saved)} of the gradients"
    if result.nodes not in (result.counts[-1], *result.left_out):  # the topology does not exist for all nodes
        return f"That saves {gradients} of {result.nodes} nodes."
    sent = f"{result.prediction.messages:.0f}"
    largest = result.predictions[-1]
    if largest.active < result.nodes:  # the topology was not built for all nodes, so their messages are unknown
        return f"Compared with all nodes, that saves {gradients}. It sends {sent} messages per step."
    messages = _format_share(result.messages_saved)
    if result.messages_saved <= 0:  # a topology can be denser on fewer nodes
        messages = "none"
    without_handovers = largest.messages - largest.active
    return (
        f"Compared with TELEPORTATION on all nodes, that saves {gradients} and {messages} of the messages. "
        f"It sends {sent} per step, and plain gossip {without_handovers:.0f}."
    )


def _row_of_bound(result: ActiveNodes) -> dict[str, object]:
    return {
        "topology": result.inner,
        "recommended": result.active,
        "best by the bound": result.bound_active,
        "value of the bound": result.bound,
        "best number grows like": result.growth,
        "bound falls like": result.rate,
        "paper's search tries": _format_search_plan(result),
        "best of these by the bound": result.candidate,
    }


def _format_share(share: float) -> str:
    return f"{min(share, 0.99) * 100:.0f} %"  # 100 % would say that nothing is left


def _format_search_plan(best: ActiveNodes) -> str:
    text = ",".join(map(str, best.plan.together))
    if best.plan.alone is not None:
        text += f" then {best.plan.alone}"
    return text

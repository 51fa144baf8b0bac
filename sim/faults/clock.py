"""Wall clock faults. The monotonic clock, and therefore every timer, is unaffected."""

from sim.faults.base import Fault


class ClockSkew(Fault, frozen=True, kw_only=True, tag="clock-skew"):
    """A node restarts with its clock off by `by_s` (positive is ahead) for `for_s` seconds."""

    node: str
    by_s: float
    for_s: float


class ClockDrift(Fault, frozen=True, kw_only=True, tag="clock-drift"):
    """A clock gains `rate` seconds per second until it is corrected after `for_s` seconds."""

    node: str
    rate: float
    for_s: float


class ClockStepBack(Fault, frozen=True, kw_only=True, tag="clock-step-back"):
    """A running node's clock jumps back by `by_s` for `for_s` seconds."""

    node: str
    by_s: float
    for_s: float


class ClockStepForward(Fault, frozen=True, kw_only=True, tag="clock-step-forward"):
    """A running node's clock jumps forward by `by_s` for `for_s` seconds."""

    node: str
    by_s: float
    for_s: float


ClockFault = ClockSkew | ClockDrift | ClockStepBack | ClockStepForward

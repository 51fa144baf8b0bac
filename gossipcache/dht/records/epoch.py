"""Epochs, which order the histories of a cluster's records.

Records are linearizable within an epoch. A new one starts when schedulers that a quorum needs are
forgotten or have lost their journal. Where two epochs meet, the higher one prevails.

An epoch is one integer: the number of key recoveries, a counter, and an ID that makes it unique.
"""

import random

_COUNTER_BITS, _TIME_BITS, _RANDOM_BITS = 12, 32, 12
_MAX_RECOVERIES = 126
_ID_BITS = _TIME_BITS + _RANDOM_BITS


def create_epoch(after: int, now_s: float, rng: random.Random) -> int:
    """Return a new epoch that is higher than `after`.

    Among epochs with the same counter, the oldest is the highest, so that a ring that was founded
    by mistake yields to the established one.
    """
    age = ~int(now_s) % (1 << _TIME_BITS)
    counter = (after >> _ID_BITS) + 1
    return counter << _ID_BITS | age << _RANDOM_BITS | rng.getrandbits(_RANDOM_BITS)


def get_epoch_floor(recovery_count: int) -> int:
    """Return a value above every epoch from before the latest recovery.

    The node that recovers a cluster may have to found a ring without knowing the previous epoch.
    """
    return min(recovery_count, _MAX_RECOVERIES) << _COUNTER_BITS + _ID_BITS


def get_epoch_counter(epoch: int) -> int:
    """Return the part of an epoch that users see, which is 1 in a new cluster."""
    return (epoch >> _ID_BITS) % (1 << _COUNTER_BITS)

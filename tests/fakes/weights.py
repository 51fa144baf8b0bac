"""Generate numbers that compress like the weights of a model."""

import numpy as np


def generate_fp32(size_bytes: int) -> bytes:
    return np.random.default_rng(0).normal(0, 0.02, size_bytes // 4).astype("<f4").tobytes()


def generate_bf16(size_bytes: int) -> bytes:
    return np.frombuffer(generate_fp32(2 * size_bytes), "<u2")[1::2].tobytes()

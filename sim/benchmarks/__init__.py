"""Benchmarks of simulator speed (`speed`) and hash ring balance (`ring_balance`)."""

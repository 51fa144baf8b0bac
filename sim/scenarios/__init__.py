"""The scenarios, one module a theme. `sim.harness.registry` finds them by itself."""

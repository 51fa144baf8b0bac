"""Train a sharded model up to step STEPS, starting from the latest checkpoint in the cache.

Usage, on each machine: torchrun OPTIONS checkpoint.py STEPS
"""

import hashlib
import sys
from typing import Any

import fsspec
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

from gossipcache import Cache
from gossipcache.errors import FolderUnavailable

RUN = "run-7"

# With a single copy, each rank's shard would be lost with its machine.
fsspec.config.conf["gossipcache"] = {"copies": 2}


def save_checkpoint(model: torch.nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
    dcp.save(build_state(model, optimizer), checkpoint_id=f"gossipcache://{RUN}/step-{step}")


def find_newest_whole_step(cache: Cache) -> int:
    """Return the last step whose checkpoint is finished and can be read, or 0."""
    # Rank 0 writes .metadata after all shards, so an interrupted save does not have one.
    paths = [entry.name.removeprefix(f"{RUN}/step-") for entry in cache.list(f"{RUN}/step-")]
    steps = [int(path.split("/")[0]) for path in paths if path.endswith("/.metadata")]
    for step in sorted(steps, reverse=True):
        try:
            cache.stat(f"{RUN}/step-{step}/")
        except FolderUnavailable as error:
            print(f"skipping step {step}: {error.message}", file=sys.stderr)
        else:
            return step
    return 0


def restore_checkpoint(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> int:
    """Load the newest whole checkpoint and return its step, or 0 if there is none."""
    # One rank decides, because a machine may return between the questions of two.
    steps = [find_newest_whole_step(Cache()) if dist.get_rank() == 0 else 0]
    dist.broadcast_object_list(steps)
    (step,) = steps
    if step:
        state = build_state(model, optimizer)
        dcp.load(state, checkpoint_id=f"gossipcache://{RUN}/step-{step}")
        set_state_dict(
            model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
        )
    return step


def build_state(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    model_state, optimizer_state = get_state_dict(model, optimizer)
    return {"model": model_state, "optimizer": optimizer_state}


def hash_shard(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> str:
    """Return a short hash of this rank's part of the weights and of the optimizer state."""
    digest = hashlib.sha256()
    for value in model.parameters():
        state = optimizer.state[value]
        for tensor in (value, state["exp_avg"], state["exp_avg_sq"]):
            digest.update(tensor.detach().to_local().numpy().data)
        digest.update(state["step"].numpy().data)
    return digest.hexdigest()[:12]


def main(steps: int) -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(1024, 1024) for _ in range(4)))
    fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)

    if start := restore_checkpoint(model, optimizer):
        print(f"restored step {start}: shard {hash_shard(model, optimizer)}", flush=True)
    for step in range(start + 1, steps + 1):
        torch.manual_seed(step * dist.get_world_size() + dist.get_rank())
        model(torch.randn(8, 1024)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        save_checkpoint(model, optimizer, step)
        print(f"saved step {step}: shard {hash_shard(model, optimizer)}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(int(sys.argv[1]))

"""Run a real Slurm on emulated machines. Its daemons and their state end with the namespaces."""

import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.netns import Machine, NamespacesUnavailable
from bench.ssh_hosts import SshNetwork, create_ssh_network
from tests.e2e.user_manager import wait_until

_DAEMONS = ("/usr/sbin/munged", "/usr/sbin/slurmctld", "/usr/sbin/slurmd")
_CONFIGURATION = """\
ClusterName=test
SlurmctldHost={controller}
SlurmUser=root
StateSaveLocation=/run/slurmctld
SlurmdSpoolDir=/run/slurmd
MailProg=/bin/true
MpiDefault=none
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
# The defaults are too short for a busy machine.
MessageTimeout=60
TCPTimeout=30
BatchStartTimeout=60
SchedulerParameters=batch_sched_delay=0
# Four jobs can share a node, however many CPUs it really has.
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
GresTypes=gpu
NodeName={nodes} CPUs=4 Gres=gpu:2
PartitionName=all Nodes=ALL Default=YES State=UP
"""
_SET_UP_SCRIPT = """
mount -t tmpfs -o mode=755 none /etc/slurm
printf %s "$1" >/etc/slurm/slurm.conf
# The plugin for version 2 needs systemd, even if nothing uses cgroups.
echo CgroupPlugin=cgroup/v1 >/etc/slurm/cgroup.conf
# Slurm takes any device for a GPU.
echo 'Name=gpu File=/run/gpu[0-1]' >/etc/slurm/gres.conf
mknod /run/gpu0 c 1 3
mknod /run/gpu1 c 1 5
printf %s "$2" >/run/hosts
mount --bind /run/hosts /etc/hosts
mkdir /run/munge /run/slurmctld /run/slurmd
cd /run/munge
printf %s "$3" >key
chmod 600 key
/usr/sbin/munged --key-file="$PWD/key" --log-file="$PWD/log" --seed-file="$PWD/seed"
"""
# Replaces /tmp with a directory that contains only the arguments.
_ISOLATE_TMP_SCRIPT = """
mkdir -m 1777 /run/local
for kept; do
    mkdir -p "/run/local/${kept#/tmp/}"
    mount --rbind "$kept" "/run/local/${kept#/tmp/}"
done
mount --rbind /run/local /tmp
"""


@contextmanager
def create_slurm_cluster(directory: Path, node_count: int) -> Iterator[SshNetwork]:
    """Create Slurm nodes, each with its own `/tmp`. The sender is one, and runs the controller.

    The daemons' logs are printed at the end.

    Raises:
        NamespacesUnavailable: Network namespaces cannot be created, or Slurm is missing.
    """
    for command in (*_DAEMONS, "sbatch"):
        if shutil.which(command) is None:
            raise NamespacesUnavailable(f"Slurm nodes require the {command!r} command")
    with create_ssh_network(directory, node_count - 1) as cluster:
        nodes = cluster.network.machines
        try:
            _start_daemons(nodes)
            list_states = ("sinfo", "--Node", "--noheader", "--format=%t")
            wait_until(lambda: nodes[0].run(*list_states).stdout == "idle\n" * node_count)
            yield cluster
        finally:
            for log in sorted(directory.glob("*/slurm*.log")):
                print(f"{log}:\n{log.read_text()}")


def _start_daemons(nodes: list[Machine]) -> None:
    controller = nodes[0]
    names = ",".join(node.name for node in nodes)
    configuration = _CONFIGURATION.format(controller=controller.name, nodes=names)
    hosts = "127.0.0.1 localhost\n" + "".join(f"{node.address} {node.name}\n" for node in nodes)
    munge_key = os.urandom(32).hex()
    for node in nodes:
        _isolate_tmp(node)
        node.run("sh", "-ec", _SET_UP_SCRIPT, "sh", configuration, hosts, munge_key)
    controller.run("/usr/sbin/slurmctld", "-L", controller.directory / "slurmctld.log")
    for node in nodes:
        node.run("/usr/sbin/slurmd", "-L", node.directory / "slurmd.log")


def _isolate_tmp(node: Machine) -> None:
    checkout = Path(__file__).resolve().parents[2]
    needed = (Path(sys.base_prefix), checkout, Path(sys.prefix), node.directory)
    kept = [path for path in needed if path.is_relative_to("/tmp")]
    node.run("sh", "-ec", _ISOLATE_TMP_SCRIPT, "sh", *kept)

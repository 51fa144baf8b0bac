"""Send files to many machines over SSH or Slurm, with nothing set up and nothing left running.

SSH starts `gossipcache remote` on each host, and carries a few `messages` and small changes. For
anything larger, both sides run a `temporary_node`, and `parts` travel through the ordinary swarm.

Start with `sender` and its `broadcast`, and with `receiver` and its `download`. `launcher` connects
the two sides, and `source` and `output` find out which files a host lacks. `markers` keeps a host
from changing the source.

`enrollment` and `member` are the two sides of `cluster add`, and both commands `install` a `bundle`
on a host that lacks this build.
"""

"""Send files to many machines over SSH or Slurm, with nothing set up and nothing left running.

SSH only starts `gossipcache remote` on each host and carries a few `messages`. Both sides then run
a `temporary_node`, and the data travels through the ordinary swarm.

Start with `sender` and `receiver`. `launcher` connects the two, and `source` and `output` find
out which files a host lacks. `markers` keeps a host from changing the source.

`enrollment` and `member` are the two sides of `cluster add`, and `install` and `install_script`
those of `--install`.
"""

"""The ways to start the process of a node. `client.autostart` decides whether, and which.

- `spawn`: as a child that detaches itself.
- `user_service`: through systemd, which also restarts it after a crash.
- `boot`: when the machine starts, through that unit or cron.
- `environment`: the variables that the process inherits.

`daemon.background` is the other side, which runs in the new process.
"""

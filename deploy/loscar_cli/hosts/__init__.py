"""`loscar launch --hosts`: prepares other machines over SSH, and runs `loscar join` or `loscar launch` on them.

    launching machine                     host
    Launch <-> Driver <-> SshMachine  <-->  remote.agent -> remote.job -> loscar join or launch

The agent lasts as long as its SSH session. The job is detached from that session, and once its command has started, it
needs no launcher: it ends with that command. A later command can attach to it. The server only shows the states that
the launcher writes into the run's directory.
"""

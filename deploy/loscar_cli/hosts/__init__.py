"""`loscar launch --hosts`: prepares other machines over SSH, and runs `loscar join` on them.

    launching machine                        host
    Fleet -> RemoteHost -> SshSession  <-->  remote.agent -> remote.job -> loscar join

The agent lasts as long as its SSH session. The job is detached from that session, so that training survives a lost
connection, and it ends by itself when no agent has renewed its lease. The server only shows the states that the
fleet writes into the run's directory.
"""

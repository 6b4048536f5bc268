"""How the launchers of a run meet, and what they agree on.

roles                     the loop of a first host and of a joining host: meet, train and reconnect
rules                     how many hosts start, and how many must remain
lobby, offer, host_group  the connections between launchers, and the run that the first host offers
access, invitations       reach other hosts by address or with an invitation, and keep that invitation
group_start, layout       agree with the admitted hosts on the ranks, and on how to split the model
open_run, open_peers      run one host of an open run, and exchange statuses and the result with the others
continuation, retry       find the run that a repeated command continues, and retry a failed join
lost_host                 wait for a lost host
last_lines                show the end of a failed host's output on another host
host_record               the files that describe a launch to the next one
"""

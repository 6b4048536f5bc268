"""Measure hosts and links.

compute, devices   the speed of a worker, and of a launcher's devices
tcp                the link between two launchers
links              the `Topology` of workers on invited hosts
collectives        the links between workers, through their process groups
transfers          the timing loop for transfers of growing size
inventory          all of a job's hosts and links, for `trainingkit probe`
"""

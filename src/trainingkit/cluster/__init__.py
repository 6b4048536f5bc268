"""Distributed infrastructure for a worker: rank discovery, network connections and information about its host.

rank, rendezvous, devices, disks     find the other ranks, and agree on devices and shared disks
network, interface, groups           create every socket, store and process group; track the groups
tunnel/                              carry all of them through one port, authenticated and encrypted
channel, messages, transfer          send JSON between launchers, and small values or large tensors between ranks
membership/                          notice lost workers, and agree on the members of an elastic run
machine, islands, probe/             describe and measure hosts and links
allocator, garbage_collection        tune this process
peak_memory, worker_exit             measure and end this process
default_device                       keep a script's default device away from internal tensors
"""

from trainingkit.cluster.rank import Place as Place
from trainingkit.cluster.rank import find_place as find_place

"""Emulate a network on one machine, with network namespaces as hosts and links shaped by the kernel.

`with Lab(LabSpec(hosts=4, link="100mbit")) as lab: lab.launch([sys.executable, "train.py"])`. Linux only.
"""

from trainingkit_lab.netlab.capture import Capture, TcpStream
from trainingkit_lab.netlab.disks import HostDisk
from trainingkit_lab.netlab.job import JobResult, RankEnd
from trainingkit_lab.netlab.lab import Counters, Lab
from trainingkit_lab.netlab.measure import PairRate, RateMatrix, measure_pair, measure_rates
from trainingkit_lab.netlab.process import HostProcess
from trainingkit_lab.netlab.relay import RelayCounters
from trainingkit_lab.netlab.spec import LabSpec, PortMapping, format_rate, parse_rate, spec_from_texts

__all__ = [
    "Capture",
    "Counters",
    "HostDisk",
    "HostProcess",
    "JobResult",
    "Lab",
    "LabSpec",
    "PairRate",
    "PortMapping",
    "RankEnd",
    "RateMatrix",
    "RelayCounters",
    "TcpStream",
    "format_rate",
    "measure_pair",
    "measure_rates",
    "parse_rate",
    "spec_from_texts",
]

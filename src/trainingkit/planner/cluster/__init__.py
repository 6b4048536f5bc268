"""Cluster descriptions: devices, links, islands (devices that share a faster link) and prices.

`load_cluster` reads a cluster file, and `gpu_named` looks up a GPU in the catalog.
"""

from trainingkit.planner.cluster.catalog import gpu_named, gpu_names
from trainingkit.planner.cluster.loading import cluster_of, load_cluster, probed_cluster
from trainingkit.planner.cluster.spec import Cluster, Gpu

__all__ = ["Cluster", "Gpu", "cluster_of", "gpu_named", "gpu_names", "load_cluster", "probed_cluster"]

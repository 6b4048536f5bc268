"""Model parallelism: FSDP sharding and tensor, pipeline and expert parallelism.

`mesh.Mesh` arranges the ranks, `splitting.split_model` and `parallel_model.shard_model` distribute a model with
PyTorch and transformers, and `mesh_sync.MeshSync` synchronizes its replicas as `[sync]` specifies. Importing this
package does not import torch, so recipes can be validated quickly.
"""

from trainingkit.parallel.section import AXES, Degrees

__all__ = ["AXES", "Degrees"]

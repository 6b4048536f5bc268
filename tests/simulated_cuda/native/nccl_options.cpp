// A CUDA build's bindings construct NCCL's options during the import, as a default argument.
#include <torch/csrc/distributed/c10d/Backend.hpp>

namespace c10d {

// The real declaration needs the CUDA toolkit's headers. Its further fields are read only by the real backend.
struct NCCLOptions : Backend::Options {
  explicit NCCLOptions(bool highPriority);
};

NCCLOptions::NCCLOptions(bool /*highPriority*/) : Backend::Options("nccl") {}

}  // namespace c10d

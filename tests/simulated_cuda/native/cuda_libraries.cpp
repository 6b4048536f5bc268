// The functions of PyTorch's CUDA libraries that the Python bindings of a CUDA build need. All others throw.
#include "cuda_libraries.h"

#include <cxxabi.h>

#include <cstdint>
#include <cstdlib>
#include <memory>
#include <stdexcept>
#include <string>
#include <tuple>

#include "ordering.h"

namespace simulated_cuda {

void refuse(const char* symbol) {
  std::unique_ptr<char, void (*)(void*)> name(abi::__cxa_demangle(symbol, nullptr, nullptr, nullptr), std::free);
  throw std::runtime_error(std::string("The simulated GPU does not implement ") + (name ? name.get() : symbol));
}

RefusingVtable::RefusingVtable() {
  methods.fill([] { refuse("this method of the caching allocator, or of another CUDA class"); });
}

const void* refusingObject() {
  static const RefusingVtable table;
  static const void* object = &table;
  return &object;
}

}  // namespace simulated_cuda

namespace c10::cuda {

int8_t device_count() noexcept {
  return simulated_cuda::kMaxDevices;
}

}  // namespace c10::cuda

namespace c10d {

using gil_checker_t = bool (*)();

gil_checker_t& get_gil_checker() {
  static gil_checker_t checker = nullptr;
  return checker;
}

std::tuple<int, int, int> getNcclVersionTuple() {
  return {2, 29, 0};
}

}  // namespace c10d

namespace c10d::nvshmem_extension {

// The bindings read these eight constants during the import. The type mirrors `ShmemOps`.
using ShmemOps = std::array<int64_t, 8>;

ShmemOps shmem_ops() {
  static const ShmemOps constants = {0, 1, 0, 1, 2, 3, 4, 5};
  return constants;
}

bool is_nvshmem_available() {
  return false;
}

void release_nvshmem_team_pool(const std::string& /*group*/) {}

}  // namespace c10d::nvshmem_extension

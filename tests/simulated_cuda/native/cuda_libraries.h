// What the placeholders of cuda_symbols.py are made of.
#pragma once

#include <array>

namespace simulated_cuda {

// Throws an exception that names the function with this mangled name.
[[noreturn]] void refuse(const char* symbol);

// A virtual table whose methods all throw.
struct RefusingVtable {
  RefusingVtable();
  std::array<void (*)(), 256> methods;
};

// Returns an object with such a table.
const void* refusingObject();

}  // namespace simulated_cuda

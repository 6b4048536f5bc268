// A process group backend for device tensors. Gloo moves the bytes, and the ordering is NCCL's: an asynchronous
// collective runs on the group's own stream, and wait() blocks the current stream instead of the host.
// Under the name "gloo", it refuses what Gloo refuses for CUDA tensors. `Communicator` has NCCL's rules for failures.
#include <c10/core/StreamGuard.h>
#include <torch/library.h>

#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>

#include <atomic>
#include <csignal>
#include <cstdlib>
#include <thread>

#include "streams.h"
#include "tensors.h"

namespace simulated_cuda {
namespace {

using namespace c10d;
using at::Tensor;
using Tensors = std::vector<Tensor>;
using TensorLists = std::vector<Tensors>;
using WorkPtr = c10::intrusive_ptr<Work>;

// NCCL ignores tags. This one keeps its messages apart from CPU messages on the same Gloo backend.
constexpr int kDeviceTag = 77;

// Only the root of a gather or scatter passes a list.
Tensors unwrap(const TensorLists& lists) {
  return lists.empty() ? Tensors{} : lists.front();
}

TensorLists wrap(const Tensors& tensors) {
  return tensors.empty() ? TensorLists{} : TensorLists{tensors};
}

// Communicators are numbered as they are created. Those below `firstWithLink` can no longer reach their peers.
std::atomic<int64_t> nextCommunicator = 0;
std::atomic<int64_t> firstWithLink = 0;
// The most ranks of an NCCL operation since a test has last asked. The one that connects a communicator does not count.
std::atomic<int> mostConnectedRanks = 0;

// What NCCL does where Gloo would raise an error. Sources are in NVIDIA/nccl, or in PyTorch's c10d/nccl2.
class Communicator {
 public:
  using Time = std::chrono::steady_clock;

  // A `defect` is the error with which initialization fails. A lazy communicator initializes in its first operation.
  Communicator(int ranks, std::chrono::milliseconds timeout, bool lazy, std::string defect)
      : timeout(timeout), ranks_(ranks), defect_(std::move(defect)), connected_(!lazy) {}

  std::atomic<std::chrono::milliseconds> timeout;

  ErrorType error() const { return error_; }

  bool hasDeadLink() const { return ranks_ > 1 && number_ < firstWithLink; }

  void requireUsable() const {
    TORCH_CHECK(defect_.empty(), defect_);
    TORCH_CHECK(!aborted_, "NCCL communicator was aborted after a previous error");
    TORCH_CHECK(error_ != ErrorType::TIMEOUT, "NCCL operation timed out");
  }

  void finish(const WorkPtr& transfer, const Tensors& hostOutputs) {
    Time::time_point began = Time::now();
    try {
      transfer->wait();
      if (connected_.exchange(true)) mostConnectedRanks = std::max(mostConnectedRanks.load(), ranks_);
    } catch (const std::exception&) {
      hang(began, hostOutputs);
    }
  }

  // A kernel spins until it sees the abort flag, and raises nothing (checkAbort in src/device/primitives.h).
  void hang(Time::time_point began, const Tensors& hostOutputs) {
    // Initialization waits for all ranks until the timeout, and no abort reaches it.
    while (!connected_ && !isOverdue(began)) std::this_thread::sleep_for(kPoll);
    TORCH_CHECK(connected_, "NCCL initialization timed out");
    ++spinningKernels_;
    while (!aborted_ && !isOverdue(began)) std::this_thread::sleep_for(kPoll);
    if (!aborted_) timeOut();
    --spinningKernels_;
    // An aborted kernel skips its copies (src/device/prims_simple.h). NaN would be noticed, so this is finite.
    for (const Tensor& tensor : hostOutputs) tensor.fill_(kGarbage);
  }

  // An abort frees pinned memory, which waits for all kernels on the device (commFree in src/init.cc).
  void abort() {
    if (isAborting_.exchange(true)) report(Kind::Hazard, {"two threads free one NCCL communicator"});
    error_ = ErrorType::COMM_ERROR;
    aborted_ = true;
    while (spinningKernels_ > 0) std::this_thread::sleep_for(kPoll);
    isAborting_ = false;
  }

 private:
  static constexpr std::chrono::milliseconds kPoll{5};
  static constexpr int kGarbage = 100;

  static std::string errorHandling() {
    const char* mode = std::getenv("TORCH_NCCL_ASYNC_ERROR_HANDLING");
    return mode ? mode : "3";
  }

  bool isOverdue(Time::time_point began) const { return Time::now() - began >= timeout.load(); }

  // PyTorch's watchdog records the error. It then does nothing (0), aborts the communicator (2) or ends the process.
  void timeOut() {
    error_ = ErrorType::TIMEOUT;
    if (errorHandling_ == "2") {
      aborted_ = true;
    } else if (errorHandling_ != "0") {
      std::raise(SIGKILL);
    }
    while (!aborted_) std::this_thread::sleep_for(kPoll);
  }

  static inline std::atomic<int> spinningKernels_ = 0;
  const std::string errorHandling_ = errorHandling();
  const int64_t number_ = nextCommunicator++;
  const int ranks_;
  const std::string defect_;
  std::atomic<bool> connected_;
  std::atomic<bool> aborted_ = false;
  std::atomic<bool> isAborting_ = false;
  std::atomic<ErrorType> error_ = ErrorType::SUCCESS;
};

// A transfer of Gloo that fails as NCCL does.
class NcclTransfer final : public Work {
 public:
  NcclTransfer(std::shared_ptr<Communicator> communicator, WorkPtr transfer, Tensors hostOutputs)
      : communicator_(std::move(communicator)), transfer_(std::move(transfer)), hostOutputs_(std::move(hostOutputs)) {}

  bool wait(std::chrono::milliseconds) override {
    if (transfer_) {
      communicator_->finish(transfer_, hostOutputs_);
    } else {
      communicator_->hang(Communicator::Time::now(), hostOutputs_);
    }
    return true;
  }

 private:
  std::shared_ptr<Communicator> communicator_;
  WorkPtr transfer_;  // Empty if the connection had already ended, or if the link is dead.
  Tensors hostOutputs_;
};

class DeviceWork final : public Work {
 public:
  DeviceWork(c10::Device device, Tensors outputs, Tensors inputs, WorkPtr transfer, bool hasFuture)
      : device_(device),
        end_(streamClock(currentStream(device))),
        outputs_(std::move(outputs)),
        inputs_(std::move(inputs)),
        transfer_(std::move(transfer)),
        hasFuture_(hasFuture),
        future_(c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors(), std::vector{device})) {
    future_->markCompleted(outputs_);
  }

  bool wait(std::chrono::milliseconds) override {
    if (transfer_) std::exchange(transfer_, {})->wait();
    inputs_.clear();
    streamWait(currentStream(device_), end_);
    return true;
  }

  bool isCompleted() override { return !transfer_; }

  Tensors result() override { return outputs_; }

  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override { return hasFuture_ ? future_ : Work::getFuture(); }

 private:
  c10::Device device_;
  Clock end_;
  Tensors outputs_;
  Tensors inputs_;    // Kept allocated for the transfer.
  WorkPtr transfer_;  // An unfinished send or receive.
  bool hasFuture_;
  c10::intrusive_ptr<c10::ivalue::Future> future_;
};

class DeviceBackend final : public Backend {
 public:
  DeviceBackend(c10::intrusive_ptr<Backend> gloo, std::string name, std::shared_ptr<Communicator> communicator)
      : Backend(gloo->getRank(), gloo->getSize()),
        gloo_(std::move(gloo)),
        name_(std::move(name)),
        communicator_(std::move(communicator)) {}

  const std::string getBackendName() const override { return name_; }

  void setTimeout(std::chrono::milliseconds timeout) override {
    gloo_->setTimeout(timeout);
    communicator_->timeout = timeout;
  }

  ErrorType getError() override { return communicator_->error(); }

  void abort() override {
    if (name_ != "nccl") return;
    report(Kind::Abort, {getGroupUid()});
    communicator_->abort();
  }

  WorkPtr barrier(const BarrierOptions& options) override { return gloo_->barrier(options); }

  WorkPtr broadcast(Tensors& tensors, const BroadcastOptions& options) override {
    bool root = options.rootRank == getRank();
    return run("broadcast", tensors, {}, options.asyncOp,
               [&](Tensors& out, Tensors&) { return gloo_->broadcast(out, options); }, /*writes=*/!root);
  }

  WorkPtr allreduce(Tensors& tensors, const AllreduceOptions& options) override {
    return run("allreduce", tensors, {}, options.asyncOp, [&](Tensors& out, Tensors&) {
      bool averagesIntegers = options.reduceOp.op_ == ReduceOp::AVG && c10::isIntegralType(out[0].scalar_type(), false);
      if (name_ != "nccl" || !averagesIntegers) return gloo_->allreduce(out, options);
      // NCCL truncates the mean of integers, which Gloo refuses to compute.
      AllreduceOptions sum = options;
      sum.reduceOp = ReduceOp::SUM;
      WorkPtr transfer = gloo_->allreduce(out, sum);
      transfer->wait();
      for (Tensor& tensor : out) tensor.div_(getSize(), "trunc");
      return transfer;
    });
  }

  WorkPtr allreduce_coalesced(Tensors& tensors, const AllreduceCoalescedOptions& options) override {
    requireNccl("allreduce_coalesced");
    return run("allreduce", tensors, {}, options.asyncOp,
               [&](Tensors& out, Tensors&) { return gloo_->allreduce_coalesced(out, options); });
  }

  WorkPtr reduce(Tensors& tensors, const ReduceOptions& options) override {
    return run("reduce", tensors, {}, options.asyncOp,
               [&](Tensors& out, Tensors&) { return gloo_->reduce(out, options); });
  }

  WorkPtr allgather(TensorLists& outputs, Tensors& inputs, const AllgatherOptions& options) override {
    return run("allgather", unwrap(outputs), inputs, options.asyncOp, [&](Tensors& out, Tensors& in) {
      TensorLists lists = wrap(out);
      return gloo_->allgather(lists, in, options);
    });
  }

  WorkPtr all_gather_single(Tensor& output, Tensor& input, const AllgatherOptions& options) override {
    return run("allgather", {asPassed(output)}, {asPassed(input)}, options.asyncOp,
               [&](Tensors& out, Tensors& in) { return gloo_->all_gather_single(out[0], in[0], options); });
  }

  WorkPtr all_gather_single_coalesced(Tensors& outputs, Tensors& inputs, const AllgatherOptions& options) override {
    requireNccl("allgather_coalesced");
    return run("allgather", outputs, inputs, options.asyncOp,
               [&](Tensors& out, Tensors& in) { return gloo_->all_gather_single_coalesced(out, in, options); });
  }

  WorkPtr gather(TensorLists& outputs, Tensors& inputs, const GatherOptions& options) override {
    return run("gather", unwrap(outputs), inputs, options.asyncOp, [&](Tensors& out, Tensors& in) {
      TensorLists lists = wrap(out);
      return gloo_->gather(lists, in, options);
    });
  }

  WorkPtr scatter(Tensors& outputs, TensorLists& inputs, const ScatterOptions& options) override {
    return run("scatter", outputs, unwrap(inputs), options.asyncOp, [&](Tensors& out, Tensors& in) {
      TensorLists lists = wrap(in);
      return gloo_->scatter(out, lists, options);
    });
  }

  WorkPtr reduce_scatter_single(Tensor& output, Tensor& input, const ReduceScatterOptions& options) override {
    return run("reduce_scatter", {asPassed(output)}, {asPassed(input)}, options.asyncOp,
               [&](Tensors& out, Tensors& in) { return gloo_->reduce_scatter_single(out[0], in[0], options); });
  }

  WorkPtr reduce_scatter_single_coalesced(Tensors& outputs, Tensors& inputs,
                                          const ReduceScatterOptions& options) override {
    return run("reduce_scatter", outputs, inputs, options.asyncOp,
               [&](Tensors& out, Tensors& in) { return gloo_->reduce_scatter_single_coalesced(out, in, options); });
  }

  WorkPtr all_to_all_single(Tensor& output, Tensor& input, std::vector<int64_t>& outputSplits,
                            std::vector<int64_t>& inputSplits, const AllToAllOptions& options) override {
    return run("alltoall", {output}, {input}, options.asyncOp, [&](Tensors& out, Tensors& in) {
      return gloo_->all_to_all_single(out[0], in[0], outputSplits, inputSplits, options);
    });
  }

  WorkPtr send(Tensors& tensors, int peer, int /*tag*/) override {
    return run("send", {}, tensors, true, [&](Tensors&, Tensors& in) { return gloo_->send(in, peer, kDeviceTag); });
  }

  WorkPtr recv(Tensors& tensors, int peer, int /*tag*/) override {
    return run("recv", tensors, {}, true, [&](Tensors& out, Tensors&) { return gloo_->recv(out, peer, kDeviceTag); });
  }

 private:
  using Transfer = std::function<WorkPtr(Tensors& outputs, Tensors& inputs)>;

  void requireNccl(const char* collective) const {
    TORCH_CHECK(name_ == "nccl", "ProcessGroupGloo::", collective, ": unsupported device type cuda");
  }

  // NCCL only counts elements, whereas Gloo compares shapes.
  Tensor asPassed(const Tensor& tensor) const {
    return name_ == "nccl" && tensor.dim() != 1 && tensor.is_contiguous() ? tensor.view(-1) : tensor;
  }

  WorkPtr run(const std::string& collective, Tensors outputs, Tensors inputs, bool async, const Transfer& start,
              bool writes = true) {
    bool pointToPoint = collective == "send" || collective == "recv";
    TORCH_CHECK(name_ == "nccl" || !pointToPoint, "Gloo cannot send or receive CUDA tensors");
    c10::Device device = (outputs.empty() ? inputs : outputs).front().device();
    TORCH_CHECK(name_ != "nccl" || device == getBoundDeviceId(), "Expected tensor on ", *getBoundDeviceId(),
                " but found tensor on ", device);
    c10::OptionalStreamGuard guard;
    if (async) guard.reset_stream(ownStreamAfterCurrent(device));

    Operation operation = beginOperation(name_ + "::" + collective, device);
    Tensors hostInputs = toHost(operation, inputs, false, async);
    Tensors hostOutputs = toHost(operation, outputs, writes, async);
    if (name_ == "gloo") {
      for (const Tensor& sent : inputs.empty() ? outputs : inputs) report(Kind::DeviceToHost, operation, sent.nbytes());
    }
    WorkPtr transfer = name_ == "nccl" ? startNccl(start, hostOutputs, hostInputs) : start(hostOutputs, hostInputs);
    // Later kernels run at launch and need the result. Waiting for a send here would deadlock pipelines.
    if (!pointToPoint) std::exchange(transfer, {})->wait();
    bool hasFuture = name_ == "nccl" || collective != "reduce_scatter";
    return c10::make_intrusive<DeviceWork>(device, outputs, inputs, transfer, hasFuture);
  }

  WorkPtr startNccl(const Transfer& start, Tensors& hostOutputs, Tensors& hostInputs) {
    communicator_->requireUsable();
    WorkPtr transfer;
    try {
      if (!communicator_->hasDeadLink()) transfer = start(hostOutputs, hostInputs);
    } catch (const std::exception& error) {
      // Gloo's errors name their source file. Others are about the arguments.
      if (std::string(error.what()).find("gloo/transport") == std::string::npos) throw;
    }
    return c10::make_intrusive<NcclTransfer>(communicator_, transfer, hostOutputs);
  }

  c10::Stream ownStreamAfterCurrent(c10::Device device) {
    auto lock = lockState();
    if (!streams_.contains(device)) {
      streams_.emplace(device, c10::impl::VirtualGuardImpl(c10::kCUDA).getNewStream(device));
    }
    streamWait(indexOf(streams_.at(device)), streamClock(currentStream(device)));
    return streams_.at(device);
  }

  Tensors toHost(const Operation& operation, const Tensors& tensors, bool write, bool async) const {
    Tensors aliases;
    for (const Tensor& tensor : tensors) {
      bool hasValidLayout = name_ == "gloo" || tensor.is_contiguous(tensor.suggest_memory_format());
      TORCH_CHECK(tensor.is_cuda() && hasValidLayout, operation.name, ": Tensors must be CUDA and contiguous");
      recordAccess(operation, tensor, write);
      if (async) protectBlock(tensor.storage().data(), operation.stream);
      aliases.push_back(hostAlias(tensor));
    }
    return aliases;
  }

  c10::intrusive_ptr<Backend> gloo_;
  std::string name_;
  std::shared_ptr<Communicator> communicator_;
  std::unordered_map<c10::Device, c10::Stream> streams_;
};

void wrapBackend(c10::intrusive_ptr<ProcessGroup> group, std::string name, int64_t timeoutMs, bool lazy,
                 std::string defect) {
  auto communicator =
      std::make_shared<Communicator>(group->getSize(), std::chrono::milliseconds(timeoutMs), lazy, defect);
  c10::intrusive_ptr<Backend> backend =
      c10::make_intrusive<DeviceBackend>(group->getBackend(c10::kCUDA), name, communicator);
  backend->setBoundDeviceId(group->getBoundDeviceId());
  backend->setGroupUid(group->getGroupName());
  backend->setGroupDesc(group->getGroupDesc());
  group->setBackend(c10::kCUDA, ProcessGroup::BackendType::CUSTOM, backend);
}

}  // namespace

extern "C" void break_links(bool permanently) {
  firstWithLink = permanently ? INT64_MAX : nextCommunicator.load();
}

extern "C" int take_connected_ranks() {
  return mostConnectedRanks.exchange(0);
}

extern "C" void register_collectives() {
  static auto* library =
      new torch::Library(torch::Library::FRAGMENT, "simulated_cuda", std::nullopt, __FILE__, __LINE__);
  library->def("wrap_backend", &wrapBackend);
}

}  // namespace simulated_cuda

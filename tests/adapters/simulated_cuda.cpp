// The native part of simulated_cuda.py, which compiles it with DEVICES set to the number of devices.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/CPUAllocator.h>
#include <torch/library.h>
using namespace c10;
using at::Tensor;

static thread_local DeviceIndex current = 0;
static at::Generator generators[DEVICES];

struct Guard : impl::NoOpDeviceGuardImpl<kCUDA> {
  Device getDevice() const override { return {kCUDA, current}; }
  void setDevice(Device to) const override {
    TORCH_CHECK(to.index() < DEVICES, "CUDA error: invalid device ordinal");
    uncheckedSetDevice(to);
  }
  void uncheckedSetDevice(Device to) const noexcept override { if (to.has_index()) current = to.index(); }
  Device exchangeDevice(Device to) const override { auto old = getDevice(); setDevice(to); return old; }
  Stream getStream(Device of) const noexcept override { return Stream(Stream::DEFAULT, of.has_index() ? of : getDevice()); }
  Stream getDefaultStream(Device of) const override { return getStream(of); }
  Stream getNewStream(Device of, int) const override { return getStream(of); }
  Stream getStreamFromGlobalPool(Device of, bool) const override { return getStream(of); }
  Stream exchangeStream(Stream to) const noexcept override { return to; }
  DeviceIndex deviceCount() const noexcept override { return DEVICES; }
  void record(void**, const Stream&, const DeviceIndex, const EventFlag) const override {}
  void block(void*, const Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
  void synchronizeEvent(void*) const override {}
  void synchronizeDevice(const DeviceIndex) const override {}
};
C10_REGISTER_GUARD_IMPL(CUDA, Guard)

namespace at {
struct CUDAHooks : CUDAHooksInterface {
  CUDAHooks(CUDAHooksArgs) {}
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasCUDA() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  int getNumGPUs() const override { return DEVICES; }
  DeviceIndex deviceCount() const override { return DEVICES; }
  DeviceIndex getCurrentDevice() const override { return current; }
  Allocator* getPinnedMemoryAllocator() const override { return GetCPUAllocator(); }
  const Generator& getDefaultGenerator(DeviceIndex at) const override { return generators[at < 0 ? current : at]; }
};
REGISTER_CUDA_HOOKS(CUDAHooks);
}

// The memory of `storage`, labeled with another device.
static DataPtr labeled(const Storage& storage, Device device) {
  return {storage.mutable_data(), new Storage(storage), [](void* kept) { delete static_cast<Storage*>(kept); }, device};
}
static Storage relabeled(const Storage& storage, Device device) {
  return {Storage::use_byte_size_t{}, storage.nbytes(), labeled(storage, device), GetCPUAllocator(), true};
}
static Tensor shaped_like(const Tensor& like, Storage storage) {
  DispatchKeySet key(storage.device().is_cpu() ? DispatchKey::CPU : DispatchKey::CUDA);
  Tensor made = at::detail::make_tensor<TensorImpl>(std::move(storage), key, like.dtype());
  made.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), like.storage_offset());
  made._set_conj(like.is_conj());
  made._set_neg(like.is_neg());
  return made;
}
static IValue mapped(const IValue& value, const std::function<Tensor(const Tensor&)>& function) {
  if (value.isTensor()) return value.toTensor().defined() ? IValue(function(value.toTensor())) : value;
  if (!value.isList()) return value;
  auto list = value.toList().copy();
  for (size_t i = 0; i < list.size(); i++) list.set(i, mapped(list.get(i), function));
  return list;
}

// Every operator: check the devices, and run the CPU's kernel on the same memory.
static void on_cpu(const OperatorHandle& op, torch::jit::Stack* stack) {
  const auto& name = op.schema().name();
  if (name == "aten::set_") return op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), stack);
  const bool copies = name == "aten::copy_", indexes = name == "aten::index" || name == "aten::_index_put_impl_";
  std::vector<std::pair<Tensor, Tensor>> pairs;
  std::optional<Device> device;
  const size_t first = stack->size() - op.schema().arguments().size();
  for (size_t i = first; i < stack->size(); i++) {
    IValue& argument = (*stack)[i];
    if (argument.isDevice() && argument.toDevice().is_cuda()) {
      device = argument.toDevice().has_index() ? argument.toDevice() : Device(kCUDA, current);
      argument = Device(kCPU);
    }
    const bool free = copies || (indexes && argument.isList());
    argument = mapped(argument, [&](const Tensor& one) {
      if (one.is_cpu() && (free || !one.dim())) return one;
      TORCH_CHECK(copies || one.device() == device.value_or(one.device()), "Expected all tensors to be on the same "
                  "device, but found at least two devices, ", *device, " and ", one.device(), "! (", name, ")");
      device = one.device();
      if (one.is_cpu()) return one;
      for (auto& [own, alias] : pairs) if (own.is_same(one)) return alias;
      return pairs.emplace_back(one, shaped_like(one, relabeled(one.storage(), kCPU))).second;
    });
  }
  auto swap_generators = [&] {
    if (!op.hasTag(at::Tag::nondeterministic_seeded)) return;
    at::Generator host = at::detail::getDefaultCPUGenerator(), own = generators[device->index()];
    Tensor state = host.get_state();
    host.set_state(own.get_state());
    own.set_state(state);
  };
  swap_generators();
  op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), stack);
  swap_generators();
  for (auto& [own, alias] : pairs) {  // the kernel may have resized an output
    if (alias.storage().nbytes() > own.storage().nbytes()) {
      own.storage().set_data_ptr_noswap(labeled(alias.storage(), own.device()));
      own.storage().set_nbytes(alias.storage().nbytes());
    }
    if (own.sizes() != alias.sizes() || own.strides() != alias.strides())
      own.unsafeGetTensorImpl()->set_sizes_and_strides(alias.sizes(), alias.strides());
  }
  for (size_t i = first; i < stack->size(); i++)
    (*stack)[i] = mapped((*stack)[i], [&](const Tensor& result) {
      for (auto& [own, alias] : pairs) if (result.is_same(alias)) return own;
      for (auto& [own, alias] : pairs) if (result.storage().is_alias_of(alias.storage())) return shaped_like(result, own.storage());
      return copies ? result : shaped_like(result, relabeled(result.storage(), *device));
    });
}
TORCH_LIBRARY_IMPL(_, CUDA, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&on_cpu>()); }
TORCH_LIBRARY_IMPL(aten, CUDA, m) { m.impl("copy_", torch::CppFunction::makeFromBoxedFunction<&on_cpu>()); }

extern "C" int get_device() { return current; }
extern "C" void set_device(int to) { current = to; }
extern "C" void set_generator(int at, GeneratorImpl* one) {
  generators[at] = at::Generator(intrusive_ptr<GeneratorImpl>::reclaim_copy(one));
}
extern "C" void resize(StorageImpl* storage, size_t bytes) {
  Storage fresh(Storage::use_byte_size_t{}, bytes, GetCPUAllocator());
  if (size_t kept = std::min(bytes, storage->nbytes())) memcpy(fresh.mutable_data(), storage->data(), kept);
  storage->set_data_ptr_noswap(labeled(fresh, storage->device()));
  storage->set_nbytes(bytes);
}

//! GPU memory that was allocated here, by an engine in this process, or by another process.

use std::any::Any;
use std::ffi::c_char;
use std::os::fd::{FromRawFd, OwnedFd};
use std::sync::Arc;

use cudarc::driver::sys;
use cudarc::driver::sys::CUpointer_attribute as Attribute;

use super::context::Context;
use super::error::GpuError;
use super::{check, load};

/// Length of the driver's handle for an allocation, in bytes.
pub(crate) const IPC_HANDLE_BYTES: usize = 64;

/// Identifies an allocation to other processes of this host.
pub(crate) type IpcHandle = [u8; IPC_HANDLE_BYTES];

/// Memory on a GPU. Every copy to it or from it keeps it alive.
pub(crate) struct DeviceRegion {
    pub(crate) context: Arc<Context>,
    pub(crate) address: u64,
    pub(crate) len: usize,
    origin: Origin,
}

/// Origin of the memory, which determines how it is released.
enum Origin {
    /// Allocated here.
    Own,
    /// Allocated by another process and mapped here.
    Shared,
    /// Allocated by an engine in this process. Dropping the owner notifies the engine that the memory is not used any
    /// more.
    Adopted { _owner: Box<dyn Any + Send + Sync> },
}

impl DeviceRegion {
    /// Allocates memory.
    pub(crate) fn allocate(context: &Arc<Context>, len: usize) -> Result<Self, GpuError> {
        let _entered = context.enter()?;
        let mut address = 0;
        // SAFETY: `cuMemAlloc` needs a current context, which was entered above, and writes an address.
        match unsafe { sys::cuMemAlloc_v2(&raw mut address, len) } {
            sys::CUresult::CUDA_ERROR_OUT_OF_MEMORY => return Err(GpuError::OutOfMemory { len }),
            answer => check("cuMemAlloc", answer)?,
        }
        Ok(Self { context: Arc::clone(context), address, len, origin: Origin::Own })
    }

    /// Refers to memory that an engine in this process has allocated on the GPU.
    ///
    /// # Safety
    /// The memory stays allocated until `owner` is dropped. Afterwards the driver may use its addresses for other
    /// memory, also of the host.
    pub(crate) unsafe fn adopt(
        context: &Arc<Context>,
        address: u64,
        len: usize,
        owner: Box<dyn Any + Send + Sync>,
    ) -> Result<Self, GpuError> {
        let _entered = context.enter()?;
        if !is_on_device(context, address) {
            return Err(GpuError::NotDeviceMemory);
        }
        let mut available = Allocation::of(address)?.len_from(address);
        while available < len {
            // PyTorch can place several allocations behind each other and use them as one.
            let next = address + available as u64;
            let next_len = Allocation::of(next).map_or(0, |allocation| allocation.len_from(next));
            if next_len == 0 {
                return Err(GpuError::TooSmall { wanted: len, len: available });
            }
            available += next_len;
        }
        Ok(Self { context: Arc::clone(context), address, len, origin: Origin::Adopted { _owner: owner } })
    }

    /// Maps an allocation of another process of this host: all of it, even if only a part was shared.
    pub(crate) fn import(context: &Arc<Context>, handle: &IpcHandle) -> Result<Self, GpuError> {
        let _entered = context.enter()?;
        let raw = sys::CUipcMemHandle { reserved: handle.map(|byte| c_char::from_ne_bytes([byte])) };
        let flags = sys::CUipcMem_flags::CU_IPC_MEM_LAZY_ENABLE_PEER_ACCESS as u32;
        let mut address = 0;
        // SAFETY: `cuIpcOpenMemHandle` needs a current context, which was entered above. It verifies the handle, maps
        // the allocation at an unused address, and writes that address.
        match unsafe { sys::cuIpcOpenMemHandle_v2(&raw mut address, raw, flags) } {
            // The driver returns this for memory of this process. The context itself is valid, because it was entered.
            answer @ sys::CUresult::CUDA_ERROR_INVALID_CONTEXT => {
                return Err(GpuError::Call { call: "cuIpcOpenMemHandle", code: format!("{answer:?}") });
            }
            answer => check("cuIpcOpenMemHandle", answer)?,
        }
        // From here on, dropping the region unmaps the memory.
        let mut region = Self { context: Arc::clone(context), address, len: 0, origin: Origin::Shared };
        region.len = Allocation::of(address)?.len_from(address);
        Ok(region)
    }

    /// Returns a handle for the allocation that contains `address`, and the offset of `address` in it.
    ///
    /// *Errors*: memory from a CUDA memory pool, such as that of `cudaMallocAsync`, has no handle.
    pub(crate) fn share(&self, address: u64) -> Result<(IpcHandle, u64), GpuError> {
        let _entered = self.context.enter()?;
        let Allocation { start, .. } = Allocation::of(address)?;
        let mut raw = sys::CUipcMemHandle { reserved: [0; IPC_HANDLE_BYTES] };
        // SAFETY: `cuIpcGetMemHandle` needs the start of an allocation, which `Allocation::of` returned, and writes the
        // handle.
        check("cuIpcGetMemHandle", unsafe { sys::cuIpcGetMemHandle(&raw mut raw, start) })?;
        Ok((raw.reserved.map(|byte| byte.to_ne_bytes()[0]), address - start))
    }

    /// Returns a file descriptor by which other devices access whole pages of the region.
    pub(crate) fn dmabuf(&self, address: u64, len: usize) -> Result<OwnedFd, GpuError> {
        let _entered = self.context.enter()?;
        // Drivers without this property lack the function as well, and calling it would end the process.
        if self.context.attribute(sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED) == 0 {
            return Err(GpuError::NoDmabuf { code: "the GPU does not support dma-buf".to_owned() });
        }
        let mut fd: libc::c_int = -1;
        let kind = sys::CUmemRangeHandleType::CU_MEM_RANGE_HANDLE_TYPE_DMA_BUF_FD;
        // SAFETY: `cuMemGetHandleForAddressRange` needs space for a handle of this kind, which is a file descriptor. It
        // verifies the range.
        let answer =
            unsafe { sys::cuMemGetHandleForAddressRange((&raw mut fd).cast(), address, len, kind, 0) };
        if answer != sys::CUresult::CUDA_SUCCESS {
            return Err(GpuError::NoDmabuf { code: format!("{answer:?}") });
        }
        // SAFETY: `from_raw_fd` needs an open descriptor without another owner. The driver has just created this one.
        Ok(unsafe { OwnedFd::from_raw_fd(fd) })
    }
}

/// Whether an address is in memory of the context's GPU that the host cannot access. The context must be current.
fn is_on_device(context: &Context, address: u64) -> bool {
    use Attribute::{CU_POINTER_ATTRIBUTE_IS_MANAGED, CU_POINTER_ATTRIBUTE_MEMORY_TYPE};
    attribute(CU_POINTER_ATTRIBUTE_MEMORY_TYPE, address)
        == Some(sys::CUmemorytype::CU_MEMORYTYPE_DEVICE as u32)
        && attribute(CU_POINTER_ATTRIBUTE_IS_MANAGED, address) == Some(0)
        && attribute(ORDINAL, address) == u32::try_from(context.device()).ok()
}

/// Returns the number of the GPU on which an engine in this process has the memory at `address`. The thread that
/// allocated the memory must call this, because it has a current context.
pub(crate) fn ordinal_of(address: u64) -> Result<u32, GpuError> {
    load()?;
    attribute(ORDINAL, address).ok_or(GpuError::NotDeviceMemory)
}

const ORDINAL: Attribute = Attribute::CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL;

/// Returns an attribute of an address; `None` if the driver does not know the address.
fn attribute(attribute: Attribute, address: u64) -> Option<u32> {
    let mut value: u32 = 0;
    // SAFETY: `cuPointerGetAttribute` accepts any address, and needs space for the attribute. The attributes used here
    // have at most 32 bits.
    let answer = unsafe { sys::cuPointerGetAttribute((&raw mut value).cast(), attribute, address) };
    (answer == sys::CUresult::CUDA_SUCCESS).then_some(value)
}

/// Memory that the driver has allocated in one piece.
struct Allocation {
    start: u64,
    len: usize,
}

impl Allocation {
    /// Returns the allocation that contains an address. The context must be current.
    fn of(address: u64) -> Result<Self, GpuError> {
        let (mut start, mut len) = (0, 0);
        // SAFETY: `cuMemGetAddressRange` accepts any address, and writes two numbers.
        match unsafe { sys::cuMemGetAddressRange_v2(&raw mut start, &raw mut len, address) } {
            sys::CUresult::CUDA_ERROR_INVALID_VALUE | sys::CUresult::CUDA_ERROR_NOT_FOUND => {
                Err(GpuError::NotDeviceMemory)
            }
            answer => check("cuMemGetAddressRange", answer).map(|()| Self { start, len }),
        }
    }

    /// Returns the number of bytes from an address in the allocation to its end.
    fn len_from(&self, address: u64) -> usize {
        self.len - usize::try_from(address - self.start).expect("an allocation fits into the address space")
    }
}

impl Drop for DeviceRegion {
    fn drop(&mut self) {
        if matches!(self.origin, Origin::Adopted { .. }) {
            // There is nothing to free, and a forked process must not call the driver.
            return;
        }
        let freed = self.context.enter().and_then(|_entered| match self.origin {
            // SAFETY: `cuMemFree` needs an allocation without a copy in flight. It was allocated once, and every copy
            // keeps the region.
            Origin::Own => check("cuMemFree", unsafe { sys::cuMemFree_v2(self.address) }),
            Origin::Shared => {
                // SAFETY: `cuIpcCloseMemHandle` needs a mapping without a copy in flight. It was mapped once, and every
                // copy keeps the region.
                check("cuIpcCloseMemHandle", unsafe { sys::cuIpcCloseMemHandle(self.address) })
            }
            Origin::Adopted { .. } => Ok(()),
        });
        if let Err(error) = freed {
            // The driver frees all memory of a context that is destroyed.
            tracing::debug!(%error, "gpu: memory could not be freed");
        }
    }
}

//! GPU memory that was allocated here, or by an engine in this process.

use std::any::Any;
use std::os::fd::{FromRawFd, OwnedFd};
use std::sync::Arc;

use super::context::Context;
use super::error::GpuError;
use super::stream::Stream;
use super::sys::CUpointer_attribute as Attribute;
use super::{check, sys};

/// Memory on a GPU. Every copy to it or from it keeps it alive.
pub(crate) struct DeviceRegion {
    pub(crate) context: Arc<Context>,
    pub(crate) address: u64,
    pub(crate) len: usize,
    /// `None` if the memory was allocated here. Dropping the owner notifies the engine that its memory is not used any
    /// more.
    owner: Option<Box<dyn Any + Send + Sync>>,
}

impl DeviceRegion {
    /// Allocates `len` bytes, which are freed when the region is dropped.
    pub(crate) fn allocate(context: &Arc<Context>, len: usize) -> Result<Self, GpuError> {
        let _entered = context.enter()?;
        let mut address = 0;
        // SAFETY: `cuMemAlloc` needs a current context, which was entered above, and writes an address.
        match unsafe { sys::cuMemAlloc_v2(&raw mut address, len) } {
            sys::CUresult::CUDA_ERROR_OUT_OF_MEMORY => return Err(GpuError::OutOfMemory { len }),
            answer => check("cuMemAlloc", answer)?,
        }
        Ok(Self { context: Arc::clone(context), address, len, owner: None })
    }

    /// Wraps `len` bytes at `address` that an engine in this process has allocated, after verifying that they are in this
    /// GPU's memory. The region never frees the memory, but drops `owner` when it is dropped itself.
    ///
    /// # Safety
    /// The memory stays allocated until `owner` is dropped. Afterwards the driver may use its addresses for other memory,
    /// including host memory.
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

        // PyTorch can place several allocations behind each other and use them as one, so the loop follows adjacent
        // allocations until they cover `len` bytes.
        let mut allocated_bytes = Allocation::of(address)?.len_from(address);
        while allocated_bytes < len {
            let next_address = address + allocated_bytes as u64;
            let next_bytes = match Allocation::of(next_address) {
                Ok(allocation) => allocation.len_from(next_address),
                Err(_) => 0,
            };
            if next_bytes == 0 {
                return Err(GpuError::TooSmall { wanted: len, len: allocated_bytes });
            }
            allocated_bytes += next_bytes;
        }
        Ok(Self { context: Arc::clone(context), address, len, owner: Some(owner) })
    }

    /// Copies bytes to the region and waits for the copy. The range must lie in the region.
    pub(crate) fn write(&self, offset: usize, bytes: &[u8]) -> Result<(), GpuError> {
        let _entered = self.context.enter()?;
        let stream = Stream::new(&self.context)?;
        let address = self.address_of(offset, bytes.len());
        // SAFETY: `upload` needs memory that is valid during the copy, which ends before this function does.
        unsafe { stream.upload(address, bytes.as_ptr(), bytes.len()) }?;
        stream.synchronize()
    }

    /// Copies bytes from the region and waits for the copy. The range must lie in the region.
    pub(crate) fn read(&self, offset: usize, bytes: &mut [u8]) -> Result<(), GpuError> {
        let _entered = self.context.enter()?;
        let stream = Stream::new(&self.context)?;
        let address = self.address_of(offset, bytes.len());
        // SAFETY: `download` needs memory without other users during the copy, which ends before this function does.
        unsafe { stream.download(bytes.as_mut_ptr(), address, bytes.len()) }?;
        stream.synchronize()
    }

    /// Returns the address of `len` bytes at `offset`, which must lie in the region.
    fn address_of(&self, offset: usize, len: usize) -> u64 {
        assert!(offset + len <= self.len, "the range lies in the region");
        self.address + offset as u64
    }

    /// Exports the region as a dma-buf: a file descriptor with which an RDMA device registers GPU memory. The region must
    /// consist of whole pages.
    pub(crate) fn dmabuf(&self) -> Result<OwnedFd, GpuError> {
        let _entered = self.context.enter()?;
        // Drivers without this attribute do not have the function either, and calling it would terminate the process.
        if self.context.attribute(sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED) == 0 {
            return Err(GpuError::NoDmabuf { code: "the GPU does not support dma-buf".to_owned() });
        }

        let mut fd: libc::c_int = -1;
        let kind = sys::CUmemRangeHandleType::CU_MEM_RANGE_HANDLE_TYPE_DMA_BUF_FD;
        // SAFETY: `cuMemGetHandleForAddressRange` needs space for a handle of this kind, which is a file descriptor. It
        // verifies the range.
        let answer = unsafe {
            sys::cuMemGetHandleForAddressRange((&raw mut fd).cast(), self.address, self.len, kind, 0)
        };
        if answer != sys::CUresult::CUDA_SUCCESS {
            return Err(GpuError::NoDmabuf { code: format!("{answer:?}") });
        }
        // SAFETY: `from_raw_fd` needs an open descriptor without another owner. The driver has just created this one.
        Ok(unsafe { OwnedFd::from_raw_fd(fd) })
    }
}

/// Whether an address is in memory of the context's GPU that the host cannot access. The context must be current.
fn is_on_device(context: &Context, address: u64) -> bool {
    let memory_type = attribute(Attribute::CU_POINTER_ATTRIBUTE_MEMORY_TYPE, address);
    if memory_type != Some(sys::CUmemorytype::CU_MEMORYTYPE_DEVICE as u32) {
        return false;
    }
    let managed_flag = attribute(Attribute::CU_POINTER_ATTRIBUTE_IS_MANAGED, address);
    if managed_flag != Some(0) {
        return false;
    }
    let ordinal = attribute(Attribute::CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL, address);
    ordinal == u32::try_from(context.device()).ok()
}

/// Returns the number of the GPU on which an engine in this process has the memory at `address`. The thread that
/// allocated the memory must call this, because it has a current context.
pub(crate) fn ordinal_of(address: u64) -> Result<u32, GpuError> {
    sys::load()?;
    attribute(Attribute::CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL, address).ok_or(GpuError::NotDeviceMemory)
}

/// Returns an attribute of an address; `None` if the driver does not know the address.
fn attribute(attribute: Attribute, address: u64) -> Option<u32> {
    let mut value: u32 = 0;
    // SAFETY: `cuPointerGetAttribute` accepts any address, and needs space for the attribute. The attributes used here
    // have at most 32 bits.
    let answer = unsafe { sys::cuPointerGetAttribute((&raw mut value).cast(), attribute, address) };
    if answer == sys::CUresult::CUDA_SUCCESS { Some(value) } else { None }
}

/// Memory that the driver has allocated in one piece.
struct Allocation {
    start: u64,
    len: usize,
}

impl Allocation {
    /// Returns the allocation that contains an address. The context must be current.
    fn of(address: u64) -> Result<Self, GpuError> {
        let mut start = 0;
        let mut len = 0;
        // SAFETY: `cuMemGetAddressRange` accepts any address, and writes two numbers.
        match unsafe { sys::cuMemGetAddressRange_v2(&raw mut start, &raw mut len, address) } {
            sys::CUresult::CUDA_ERROR_INVALID_VALUE | sys::CUresult::CUDA_ERROR_NOT_FOUND => {
                return Err(GpuError::NotDeviceMemory);
            }
            answer => check("cuMemGetAddressRange", answer)?,
        }
        Ok(Self { start, len })
    }

    /// Returns the number of bytes from an address in the allocation to its end.
    fn len_from(&self, address: u64) -> usize {
        let offset =
            usize::try_from(address - self.start).expect("an allocation fits into the address space");
        self.len - offset
    }
}

impl Drop for DeviceRegion {
    fn drop(&mut self) {
        // The engine frees its own memory.
        if self.owner.is_some() {
            return;
        }
        let freed = self.context.enter().and_then(|_entered| {
            // SAFETY: `cuMemFree` needs an allocation without a copy in flight. It was allocated once, and every copy
            // keeps the region.
            check("cuMemFree", unsafe { sys::cuMemFree_v2(self.address) })
        });
        if let Err(error) = freed {
            // The driver frees all memory of a context that is destroyed.
            tracing::debug!(%error, "gpu: memory could not be freed");
        }
    }
}

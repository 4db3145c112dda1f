//! The driver API functions that only PyTorch and vLLM need, except memory functions.

use std::ffi::{c_char, c_int, c_uint};

use super::FIRST_CONTEXT;
use crate::device::{CONTEXT_STACK, Driver, NOT_SUPPORTED, SUCCESS};

/// Defines functions that only return `$result`. The calling convention of C lets a function ignore its arguments.
macro_rules! constant_functions {
    ($result:expr => $($name:ident),* $(,)?) => {$(
        #[unsafe(no_mangle)]
        pub extern "C" fn $name() -> u32 {
            $result
        }
    )*};
}
pub(super) use constant_functions;

// The engines' libraries do not load without these names.
constant_functions!(NOT_SUPPORTED =>
    cuFuncGetAttribute, cuFuncSetAttribute, cuFuncSetCacheConfig, cuGetProcAddress_v2, cuLaunchCooperativeKernel,
    cuLinkAddData_v2, cuLinkComplete, cuLinkCreate_v2, cuMemExportToShareableHandle, cuMemImportFromShareableHandle,
    cuModuleLoad, cuModuleLoadDataEx, cuOccupancyMaxActiveBlocksPerMultiprocessor, cuTensorMapEncodeTiled,
);

/// Returns the device of the calling thread's context, if the thread has one.
pub(super) fn current_device() -> Option<usize> {
    CONTEXT_STACK.with_borrow(|stack| stack.last().copied())
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuCtxGetCurrent(context: *mut usize) -> u32 {
    let handle = current_device().map_or(0, |device| FIRST_CONTEXT + device);
    unsafe { context.write(handle) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn cuCtxSetCurrent(context: usize) -> u32 {
    CONTEXT_STACK.with_borrow_mut(|stack| {
        stack.pop();
        stack.push(context - FIRST_CONTEXT);
    });
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuCtxGetDevice(device: *mut c_int) -> u32 {
    let current = current_device().expect("a call needs a context in its thread");
    unsafe { device.write(current as c_int) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuDevicePrimaryCtxGetState(
    device: c_int,
    flags: *mut c_uint,
    is_active: *mut c_int,
) -> u32 {
    let references = Driver::lock().context_references[device as usize];
    unsafe { flags.write(0) };
    unsafe { is_active.write(c_int::from(references > 0)) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuGetErrorString(_: u32, text: *mut *const c_char) -> u32 {
    unsafe { text.write(c"an error of the fake driver".as_ptr()) };
    SUCCESS
}

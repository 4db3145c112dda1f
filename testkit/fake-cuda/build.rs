//! Compiles the fabric's kernel for the CPU, and gives the shared library the CUDA driver library's name. Once it is loaded,
//! the dynamic linker returns it for that name.

fn main() {
    const KERNEL_ON_CPU: &str = "src/device/kernel_on_cpu.cpp";
    cc::Build::new()
        .cpp(true)
        .std("c++17")
        .flag("-fno-exceptions")
        // The kernel reads the same memory as bytes and as vectors.
        .flag("-fno-strict-aliasing")
        .cpp_link_stdlib(None)
        .file(KERNEL_ON_CPU)
        .compile("kernel_on_cpu");
    println!("cargo::rustc-cdylib-link-arg=-Wl,-soname,libcuda.so.1");
    println!("cargo::rerun-if-changed={KERNEL_ON_CPU}");
    println!("cargo::rerun-if-changed=../../fabric/src/drivers/cuda/move_block.cu");
}

//! Transfers of blocks between a node, this host and a GPU: with a fake CUDA driver, and on hosts with a GPU also with
//! the real one (`make test SUITE=gpu`).

#[path = "../support/mod.rs"]
mod support;

mod copies;
mod driver_library;
mod errors;
mod gets_and_puts;
mod pinning;
#[cfg(feature = "planted-bugs")]
mod planted_bugs;
mod test_gpu;

/// Defines a module of tests, each of which runs a case on a new fixture.
macro_rules! cases {
    ($name:ident, $fixture:expr, $(#[$ignore:meta])?, $($module:ident::{$($case:ident),* $(,)?}),* $(,)?) => {
        mod $name {
            use super::*;
            cases!(@each $fixture, [$(#[$ignore])?] $($($module $case)*)*);
        }
    };
    (@each $fixture:expr, $attributes:tt $($module:ident $case:ident)*) => {
        $(cases!(@one $fixture, $attributes $module $case);)*
    };
    (@one $fixture:expr, [$(#[$ignore:meta])?] $module:ident $case:ident) => {
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        $(#[$ignore])?
        async fn $case() {
            let fixture = $fixture.await;
            support::in_time($module::$case(&fixture)).await;
            fixture.finish().await;
        }
    };
}

/// Defines the cases once with the fake driver and once with a GPU.
macro_rules! on_both {
    ($($cases:tt)*) => {
        cases!(fake_cuda, GpuFixture::fake_cuda(|_| ()), , $($cases)*);
        cases!(device, GpuFixture::device(), #[ignore = "needs a GPU: make test SUITE=gpu"], $($cases)*);
    };
}

use hearth_fake_cuda::DriverFault;
use test_gpu::GpuFixture;

on_both!(
    copies::{
        blocks_of_any_size_round_trip,
        blocks_are_scattered_to_layers_and_gathered,
        unaligned_pieces_are_copied_bytewise,
        a_short_block_fills_the_first_pieces,
        the_null_page_is_verified_but_not_written,
        more_blocks_than_the_ring_holds_are_moved,
    },
    errors::{
        what_is_not_memory_of_the_gpu_is_refused,
        a_region_smaller_than_the_block_is_refused,
        a_block_that_is_too_long_for_the_ring_is_refused,
    },
    gets_and_puts::{
        cpus_copy_a_get_by_shared_memory_once,
        a_block_through_the_local_socket_does_not_count_as_tcp,
        a_cpu_copies_a_get_by_tcp_once,
        a_put_by_shared_memory_is_copied_once,
        a_put_by_tcp_is_copied_once_at_each_end,
        late_blocks_are_not_written_to_revoked_gpu_memory,
        small_gpu_memory_reports_the_block_length,
        bytes_that_fail_verification_complete_as_corrupt,
        a_corrupt_block_leaves_zeros_in_its_pages_and_changes_nothing_else,
    },
    pinning::{local_loads_need_no_staging_memory_and_may_exceed_the_ring},
);

cases!(
    only_fake_cuda, GpuFixture::fake_cuda(|_| ()), ,
    copies::{each_gpu_has_its_own_memory_and_streams, the_kernel_is_faster_than_the_bus},
    errors::{a_gpu_that_cannot_be_opened_names_the_fix, a_destroyed_context_fails_calls_and_leaks_nothing},
    gets_and_puts::{a_stalled_gpu_keeps_the_lease_and_delays_the_revocation, a_bit_that_flips_on_the_bus_is_detected},
    pinning::{
        a_large_node_starts_and_restarts_without_blocking_the_engine,
        a_block_whose_lease_has_ended_is_not_placed,
        the_fake_driver_charges_and_refuses_pinning,
    },
);

cases!(
    without_read_only_pins, GpuFixture::fake_cuda(|driver| driver.inject(DriverFault::NoReadOnlyPins)), ,
    pinning::{a_large_node_starts_and_restarts_without_blocking_the_engine},
);

cases!(
    without_pins, GpuFixture::fake_cuda(|driver| driver.inject(DriverFault::NoPins)), ,
    copies::{blocks_are_scattered_to_layers_and_gathered},
    gets_and_puts::{cpus_copy_a_get_by_shared_memory_once, staging_memory_that_is_not_pinned_is_copied_and_reported},
);

cases!(
    during_a_graph_capture, GpuFixture::fake_cuda(|driver| driver.inject(DriverFault::Capturing)), ,
    errors::{a_captured_stream_is_not_used},
    gets_and_puts::{cpus_copy_a_get_by_shared_memory_once, a_put_by_shared_memory_is_copied_once},
);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_are_ordered_with_an_engine_in_any_order_of_streams() {
    for seed in 0..32 {
        let fixture = GpuFixture::fake_cuda(|driver| driver.set_seed(seed)).await;
        support::in_time(copies::transfers_are_ordered_with_the_steps_of_an_engine(&fixture)).await;
        fixture.finish().await;
    }
}

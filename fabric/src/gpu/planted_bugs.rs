//! Planted bugs of the GPU transport, for `fabric/tests/gpu` and `tests/lab`. Each removes one wait.

hearth_proto::planted_bugs! {
    /// The kernel of a load does not wait for the copies of its block and its pieces to the GPU.
    KernelBeforeUpload,
    /// A load ends, and its slot is reused, before its kernel has completed.
    LoadEndsBeforeKernel,
    /// The kernel of a save does not wait for the copy of its pieces to the GPU.
    GatherBeforePieces,
    /// The copy of a saved block to the host does not wait for its kernel.
    DownloadBeforeGather,
    /// A snapshot is complete before its bytes are on the host.
    SnapshotEndsBeforeDownload,
    /// The stream of `Gpu::wait_for_engine` does not wait for the engine's stream.
    EngineStreamIgnored,
    /// `Gpu::wait_for_engine` does not wait for its stream.
    EngineEventIgnored,
    /// An engine gets its memory back while a kernel may still write there.
    RevocationBeforeKernel,
    /// The slot of a cancelled get is reused before the node has confirmed its last write.
    SlotReusedBeforeConfirmation,
}

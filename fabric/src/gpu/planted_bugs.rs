//! Planted bugs in the GPU transport, for `fabric/tests/gpu` and `tests/lab`. Each removes one wait.

hearth_proto::planted_bugs! {
    /// A load's kernel does not wait for its block and pieces to be copied to the GPU.
    KernelBeforeUpload,
    /// A load completes, and its slot is reused, before its kernel has completed.
    LoadEndsBeforeKernel,
    /// A save's kernel does not wait for its pieces to be copied to the GPU.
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

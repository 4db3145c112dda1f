//! The store's planted bugs, for `server/store/tests/planted_bugs.rs`.

hearth_proto::planted_bugs! {
    /// A write submits its footer first, and completes before the payload is written.
    FooterBeforePayload,
    /// A read accepts a record of any generation if the record's own checksum matches.
    GenerationNotChecked,
    /// Writes count as durable without a sync.
    SyncIgnored,
    /// A read that returned fewer bytes than requested counts as complete.
    ShortReadAccepted,
    /// A replica on NVMe is published before it is durable.
    PublishBeforeDurable,
    /// Recovery trusts the index entries of the previous run without reading the records.
    StaleIndexTrusted,
    /// The slot of a block is reused while a reader leases the block.
    SlotReusedUnderLease,
    /// A failed write or sync counts as successful.
    EioTakenAsClean,
    /// A read does not verify the checksum of the payload.
    ChecksumNotVerified,
    /// The index names a record before the sync that makes the record durable.
    CommitBeforeSync,
    /// A sync counts for the writes that completed while it ran.
    SyncCoversLaterWrites,
    /// A durable put is acknowledged before its record is durable.
    AckBeforeDurable,
    /// A removed block is not deleted from the index on disk.
    RemoveNotLogged,
    /// A store that opens uses the generations of its previous run again.
    GenerationsReused,
    /// The index does not record that an extent is out of service.
    FailedExtentForgotten,
    /// A record whose index entry was refused keeps its slot.
    SlotLeakedOnRefusal,
    /// The second half of a record stays free.
    SectorAllocatedTwice,
    /// A drained window is reused while a block in it is leased.
    WindowReusedUnderLease,
    /// Recovery derives the length of a record from its payload, although the record is compressed.
    RecordLengthIgnored,
}

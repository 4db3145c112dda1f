//! Staging memory of clients, from which puts are read.

use std::fs::File;

use super::*;

#[test]
fn bytes_from_sealed_memory_are_checksummed_while_copied() {
    let allocator = crate::shm::StagingMemory::new(STAGING_BYTES).expect("there is memory");
    let memory = allocator.memfd().try_clone_to_owned().expect("a descriptor is free");
    let mut block = allocator.try_allocate(100_000).expect("it is empty");
    for (index, byte) in block.as_mut().iter_mut().enumerate() {
        *byte = index as u8;
    }
    let offset = allocator.offset_of(block.as_ref()).expect("the block is in the staging memory") as u64;
    let mapping = Mapping::from_client(memory.as_fd()).expect("it is memory");
    assert!(mapping.is_some());
    let mut target = vec![0; 100_000];
    let client_staging = ClientStaging::new(memory, mapping, Arc::default(), STAGING_BYTES);
    assert_eq!(client_staging.read(offset, &mut target).expect("it is there"), crc32fast::hash(&target));
    assert_eq!(target, block.as_ref());
    assert!(
        client_staging.read(u64::MAX, &mut target).is_err()
            && client_staging.read(128 << 20, &mut target).is_err()
    );
}

#[test]
fn unsealed_memory_is_read_by_the_kernel_and_files_are_refused() {
    let memory = rustix::fs::memfd_create("test", rustix::fs::MemfdFlags::CLOEXEC).expect("there is memory");
    rustix::io::pwrite(&memory, b"block", 0).expect("it is written");
    assert!(Mapping::from_client(memory.as_fd()).expect("it is memory").is_none());
    let client_staging = ClientStaging::new(memory, None, Arc::default(), STAGING_BYTES);
    let mut target = [0; 5];
    assert_eq!(client_staging.read(0, &mut target).expect("it is there"), crc32fast::hash(b"block"));
    assert_eq!(&target, b"block");
    assert!(client_staging.read(1, &mut target).is_err(), "it ends before");
    // Reads from a file system that the client controls might never end.
    let file = File::open("/proc/self/exe").expect("this test is a file");
    assert!(Mapping::from_client(file.as_fd()).is_err());
}

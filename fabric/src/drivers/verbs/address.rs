//! Connection manager address formats: IP addresses and InfiniBand port GIDs.
//!
//! The rest of the crate stores a GID as an IPv6 address. A connection uses GIDs if its local address is a port's GID.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use rdma_mummy_sys as sys;
use socket2::{SockAddr, SockAddrStorage};

use super::ports::{LinkLayer, RdmaPort};

/// The address family of GIDs.
pub(super) const AF_IB: libc::sa_family_t = 27;

/// An address for a call of the connection manager.
pub(super) enum CmAddress {
    Ip(SockAddr),
    Gid(GidAddress),
}

/// `struct sockaddr_ib` from infiniband/ib.h, which is missing from the binding. All numbers but the family are big-endian.
#[repr(C)]
pub(super) struct GidAddress {
    family: libc::sa_family_t,
    partition_key: u16,
    flow_info: u32,
    gid: [u8; 16],
    /// The port space, and the port in the lowest 16 bits.
    service_id: u64,
    service_id_mask: u64,
    scope_id: u64,
}

impl CmAddress {
    /// Converts `address`, which belongs to either connection endpoint, to the form that the connection manager takes.
    /// `local` is the local address. If that is an InfiniBand port's GID, `address` is a GID too, and otherwise an IP
    /// address.
    pub(super) fn new(address: SocketAddr, local: Option<SocketAddr>) -> Self {
        // Only a connection from a GID has a partition key.
        let Some(partition_key) = local.and_then(|local| partition_key_of(local.ip())) else {
            return Self::Ip(address.into());
        };
        let IpAddr::V6(gid) = address.ip() else { return Self::Ip(address.into()) };

        let service_id = u64::from(sys::rdma_port_space::RDMA_PS_TCP) << 16 | u64::from(address.port());
        Self::Gid(GidAddress {
            family: AF_IB,
            partition_key: partition_key.to_be(),
            flow_info: 0,
            gid: gid.octets(),
            service_id: service_id.to_be(),
            service_id_mask: u64::MAX,
            scope_id: 0,
        })
    }

    /// Returns a pointer for a function that only reads the address.
    pub(super) fn as_ptr(&self) -> *mut libc::sockaddr {
        match self {
            Self::Ip(address) => address.as_ptr().cast_mut().cast(),
            Self::Gid(address) => std::ptr::from_ref(address).cast_mut().cast(),
        }
    }
}

/// Converts an address that the connection manager has written to `storage`. A GID becomes an IPv6 address. Returns
/// `None` if the storage has no address yet.
pub(super) fn socket_address(storage: libc::sockaddr_storage) -> Option<SocketAddr> {
    if storage.ss_family == AF_IB {
        // SAFETY: `read` needs an aligned and initialised value. The storage is aligned for an address of any family, and
        // has one of this family.
        let address = unsafe { (&raw const storage).cast::<GidAddress>().read() };
        let gid = Ipv6Addr::from(address.gid);
        let port = u64::from_be(address.service_id) as u16;
        return Some(SocketAddr::new(gid.into(), port));
    }

    let mut address_storage = SockAddrStorage::zeroed();
    // SAFETY: `view_as` needs a type of the same layout. Both are the system's storage for an address of any family.
    let system_storage = unsafe { address_storage.view_as::<libc::sockaddr_storage>() };
    *system_storage = storage;
    let len = address_storage.size_of();
    // SAFETY: `SockAddr::new` needs an address in the first `len` bytes of the storage, which is all of it.
    unsafe { SockAddr::new(address_storage, len) }.as_socket()
}

/// Returns the partition key of the local InfiniBand port whose GID is `address`. Returns `None` if the address is not a
/// local GID.
fn partition_key_of(address: IpAddr) -> Option<u16> {
    let IpAddr::V6(wanted) = address else { return None };
    match RdmaPort::with_address(address)?.link_layer {
        LinkLayer::InfiniBand { gid, partition_key } if gid == wanted => Some(partition_key),
        _ => None,
    }
}

//! Connection manager addresses: IPv4 for RoCE, and `AF_IB` for InfiniBand, whose GIDs are kept as IPv6 addresses.

use std::ffi::c_int;
use std::mem::zeroed;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use hearth_fake_host::Nic;
use rdma_mummy_sys as sys;

const AF_IB: libc::sa_family_t = 27;
const AF_INET: libc::sa_family_t = libc::AF_INET as libc::sa_family_t;

/// `struct sockaddr_ib` of infiniband/ib.h. Its numbers are big-endian.
#[repr(C)]
struct InfiniBandAddress {
    family: libc::sa_family_t,
    partition_key: u16,
    flow_info: u32,
    gid: [u8; 16],
    service_id: u64,
    service_id_mask: u64,
    scope_id: u64,
}

/// Converts a C socket address of the family `AF_INET` or `AF_IB`. A GID becomes an IPv6 address, and the low 16 bits of
/// the service id become the port. The error is the `errno` with which the kernel refuses such an address.
pub(crate) unsafe fn decode(address: *const libc::sockaddr) -> Result<SocketAddr, c_int> {
    match unsafe { (*address).sa_family } {
        AF_IB => {
            let address = unsafe { address.cast::<InfiniBandAddress>().read_unaligned() };
            let service_id = u64::from_be(address.service_id & address.service_id_mask);
            let is_in_port_space = service_id >> 16 == u64::from(sys::rdma_port_space::RDMA_PS_TCP);
            if !is_in_port_space || u16::from_be(address.partition_key) != Nic::PARTITION_KEY {
                return Err(libc::EINVAL);
            }
            let port = service_id as u16;
            Ok(SocketAddr::new(Ipv6Addr::from(address.gid).into(), port))
        }
        AF_INET => {
            let address = unsafe { address.cast::<libc::sockaddr_in>().read_unaligned() };
            let ip = Ipv4Addr::from(u32::from_be(address.sin_addr.s_addr));
            Ok(SocketAddr::new(ip.into(), u16::from_be(address.sin_port)))
        }
        // No interface has an IPv6 address, and a GID is not accepted as one.
        _ => Err(libc::EADDRNOTAVAIL),
    }
}

/// Converts an address to a C socket address: an IPv4 address to `AF_INET`, and an IPv6 address, which stands for a GID,
/// to `AF_IB`.
pub(crate) fn encode(address: SocketAddr) -> libc::sockaddr_storage {
    let mut storage: libc::sockaddr_storage = unsafe { zeroed() };
    match address {
        SocketAddr::V4(address) => {
            let encoded = libc::sockaddr_in {
                sin_family: AF_INET,
                sin_port: address.port().to_be(),
                sin_addr: libc::in_addr { s_addr: address.ip().to_bits().to_be() },
                sin_zero: [0; 8],
            };
            unsafe { (&raw mut storage).cast::<libc::sockaddr_in>().write(encoded) };
        }
        SocketAddr::V6(address) => {
            let service_id = u64::from(sys::rdma_port_space::RDMA_PS_TCP) << 16 | u64::from(address.port());
            let encoded = InfiniBandAddress {
                family: AF_IB,
                partition_key: Nic::PARTITION_KEY.to_be(),
                flow_info: 0,
                gid: address.ip().octets(),
                service_id: service_id.to_be(),
                service_id_mask: u64::MAX,
                scope_id: 0,
            };
            unsafe { (&raw mut storage).cast::<InfiniBandAddress>().write(encoded) };
        }
    }
    storage
}

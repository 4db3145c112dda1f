//! The ciphers for sectors, values and files. Each has a key of its own.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use aes::Aes256;
use aes::cipher::{
    Array, BlockCipherDecrypt, BlockCipherEncrypt, KeyInit, KeyIvInit, StreamCipher, StreamCipherSeek,
};
use hearth_proto::limits::SECTOR_BYTES;
use xaes_256_gcm::aead::AeadInOut;
use xaes_256_gcm::{Tag, Xaes256Gcm};

use crate::KEY_BYTES;

/// Length of the random bytes with which the key of a file is derived.
pub const FILE_SALT_BYTES: usize = 32;
const NONCE_BYTES: usize = 24;
const TAG_BYTES: usize = 16;
/// Random part of a nonce. The rest is a counter.
const NONCE_RANDOM_BYTES: usize = NONCE_BYTES - size_of::<u64>();
const AES_BLOCK_BYTES: usize = 16;

/// A value that cannot be decrypted: it was changed, moved to another key of its database, or written with another data
/// key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an encrypted value is damaged")]
pub struct DecryptError;

/// Encrypts the sectors of one device: AES-256-XTS with the number of the sector as the tweak, like LUKS. The length of
/// the data does not change.
///
/// *Limits*: equal contents of one sector at two times are encrypted alike, and a change of the encrypted bytes is not
/// detected.
///
/// *Source*: IEEE 1619-2007. The loop is here because the crate `xts-mode` encrypts block by block, at a tenth of the
/// speed.
pub struct SectorCipher {
    data: Aes256,
    tweak: Aes256,
}

/// Encrypts values with XAES-256-GCM, which detects changes.
///
/// *Source*: C2SP specification `XAES-256-GCM`.
pub struct ValueCipher {
    aead: Xaes256Gcm,
    /// Key of the digests of [`ValueCipher::pseudonym`].
    pseudonym_key: [u8; KEY_BYTES],
    /// The number of values that this cipher has encrypted, and random bytes. Together no two values have the same nonce.
    count: AtomicU64,
    nonce_random: [u8; NONCE_RANDOM_BYTES],
}

/// Encrypts a file with AES-256-CTR, which permits access to any part of it. The length of the data does not change.
///
/// *Limit*: a part that was written must not be replaced by other content. Truncate the file to zero and take a new salt.
pub struct FileCipher([u8; KEY_BYTES]);

impl SectorCipher {
    pub(crate) fn new(key: &[u8; 2 * KEY_BYTES]) -> Self {
        let (data, tweak) = key.split_at(KEY_BYTES);
        let cipher = |key| Aes256::new_from_slice(key).expect("it is half of the key");
        Self { data: cipher(data), tweak: cipher(tweak) }
    }

    /// Encrypts whole sectors into another buffer of the same length. `offset` is the position of the first sector on
    /// its device.
    pub fn encrypt(&self, offset: u64, plain: &[u8], encrypted: &mut [u8]) {
        assert_eq!(plain.len(), encrypted.len());
        let sectors = plain.chunks_exact(SECTOR_BYTES).zip(encrypted.chunks_exact_mut(SECTOR_BYTES));
        for (number, (plain, encrypted)) in (offset / SECTOR_BYTES as u64..).zip(sectors) {
            let tweaks = self.tweaks(number);
            for ((encrypted, plain), tweak) in encrypted.iter_mut().zip(plain).zip(&tweaks) {
                *encrypted = plain ^ tweak;
            }
            // All blocks of a sector at once, so that the processor works on several of them.
            self.data.encrypt_blocks(Array::slice_as_chunks_mut(encrypted).0);
            xor(encrypted, &tweaks);
        }
    }

    /// Decrypts whole sectors in place. `offset` is the position of the first sector on its device.
    pub fn decrypt(&self, offset: u64, sectors: &mut [u8]) {
        let sectors = sectors.chunks_exact_mut(SECTOR_BYTES);
        for (number, sector) in (offset / SECTOR_BYTES as u64..).zip(sectors) {
            let tweaks = self.tweaks(number);
            xor(sector, &tweaks);
            self.data.decrypt_blocks(Array::slice_as_chunks_mut(sector).0);
            xor(sector, &tweaks);
        }
    }

    /// The tweaks of all blocks of a sector.
    fn tweaks(&self, sector: u64) -> [u8; SECTOR_BYTES] {
        let mut first = Array(u128::from(sector).to_le_bytes());
        self.tweak.encrypt_block(&mut first);
        let mut tweak = u128::from_le_bytes(first.0);
        let mut tweaks = [0; SECTOR_BYTES];
        for block in tweaks.as_chunks_mut::<AES_BLOCK_BYTES>().0 {
            *block = tweak.to_le_bytes();
            // Multiplication by x in GF(2^128), in constant time.
            tweak = (tweak << 1) ^ ((tweak >> 127) * 0x87);
        }
        tweaks
    }
}

fn xor(bytes: &mut [u8], others: &[u8; SECTOR_BYTES]) {
    for (byte, other) in bytes.iter_mut().zip(others) {
        *byte ^= other;
    }
}

impl ValueCipher {
    pub(crate) fn new(key: &[u8; KEY_BYTES]) -> Self {
        Self {
            aead: Xaes256Gcm::new(&Array(*key)),
            pseudonym_key: blake3::derive_key("hearth pseudonyms", key),
            count: AtomicU64::new(0),
            nonce_random: random_bytes(),
        }
    }

    /// Encrypts a value. [`ValueCipher::open`] needs the same `context`, such as the value's key in its database. The result
    /// is 40 bytes longer: the nonce comes first, and the tag last.
    pub fn seal(&self, context: &[u8], value: &[u8]) -> Vec<u8> {
        let mut nonce = [0; NONCE_BYTES];
        let (count, random) = nonce.split_at_mut(size_of::<u64>());
        count.copy_from_slice(&self.count.fetch_add(1, Ordering::Relaxed).to_le_bytes());
        random.copy_from_slice(&self.nonce_random);
        let mut sealed = Vec::with_capacity(NONCE_BYTES + value.len() + TAG_BYTES);
        sealed.extend_from_slice(&nonce);
        sealed.extend_from_slice(value);
        let tag =
            self.aead.encrypt_inout_detached(&Array(nonce), context, (&mut sealed[NONCE_BYTES..]).into());
        sealed.extend_from_slice(&tag.expect("values are shorter than 64 GiB"));
        sealed
    }

    /// Decrypts a value.
    ///
    /// # Errors
    /// [`DecryptError`] if it is not the result of [`ValueCipher::seal`] for this context.
    pub fn open(&self, context: &[u8], sealed: &[u8]) -> Result<Vec<u8>, DecryptError> {
        let (nonce, rest) = sealed.split_first_chunk::<NONCE_BYTES>().ok_or(DecryptError)?;
        let (encrypted, tag) = rest.split_last_chunk::<TAG_BYTES>().ok_or(DecryptError)?;
        let mut value = encrypted.to_vec();
        let opened = self.aead.decrypt_inout_detached(
            &Array(*nonce),
            context,
            (&mut value[..]).into(),
            &Tag::from(*tag),
        );
        opened.map(|()| value).map_err(|_| DecryptError)
    }

    /// Returns a digest that replaces `name`, such as a key of the database. It is the same each time, and does not reveal
    /// the name.
    pub fn pseudonym(&self, name: &[u8]) -> [u8; 32] {
        *blake3::keyed_hash(&self.pseudonym_key, name).as_bytes()
    }
}

impl FileCipher {
    pub(crate) fn new(key: &[u8; KEY_BYTES]) -> Self {
        Self(*key)
    }

    /// Encrypts or decrypts a part of the file that begins at `offset`.
    pub fn apply(&self, offset: u64, bytes: &mut [u8]) {
        // Each file has its own key, so all may begin with the same counter.
        let mut cipher = ctr::Ctr128LE::<Aes256>::new(&Array(self.0), &Array::default());
        cipher.seek(offset);
        cipher.apply_keystream(bytes);
    }
}

/// Shows the types without their keys.
macro_rules! opaque_debug {
    ($($name:ident),*) => {$(
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(stringify!($name))
            }
        }
    )*};
}

opaque_debug!(SectorCipher, ValueCipher, FileCipher);

pub(crate) fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("getrandom(2) cannot fail once the system has started");
    bytes
}

#[cfg(test)]
mod tests {
    use hearth_proto::hex;

    use super::*;

    /// Vector 10 of IEEE 1619-2007 has sectors of 512 bytes, which begin like longer ones.
    #[test]
    fn sectors_are_encrypted_as_the_standard_says() {
        let key = hex::decode_array(concat!(
            "2718281828459045235360287471352662497757247093699959574966967627",
            "3141592653589793238462643383279502884197169399375105820974944592"
        ));
        let plain: Vec<u8> = (0..SECTOR_BYTES).map(|at| at as u8).collect();
        let cipher = SectorCipher::new(&key.unwrap());
        let mut sector = vec![0; SECTOR_BYTES];
        cipher.encrypt(0xff * SECTOR_BYTES as u64, &plain, &mut sector);
        assert_eq!(
            hex::encode(&sector[..64]),
            concat!(
                "1c3b3a102f770386e4836c99e370cf9bea00803f5e482357a4ae12d414a3e63b",
                "5d31e276f8fe4a8d66b317f9ac683f44680a86ac35adfc3345befecb4bb188fd"
            )
        );
        cipher.decrypt(0xff * SECTOR_BYTES as u64, &mut sector);
        assert_eq!(sector, plain);
    }

    #[test]
    fn sectors_are_independent() {
        let cipher = SectorCipher::new(&[7; 64]);
        let mut sectors = vec![0; 3 * SECTOR_BYTES];
        cipher.encrypt(SECTOR_BYTES as u64, &vec![1; 3 * SECTOR_BYTES], &mut sectors);
        assert_ne!(sectors[..SECTOR_BYTES], sectors[SECTOR_BYTES..2 * SECTOR_BYTES]);
        cipher.decrypt(2 * SECTOR_BYTES as u64, &mut sectors[SECTOR_BYTES..]);
        assert!(sectors[SECTOR_BYTES..].iter().all(|byte| *byte == 1));
    }

    #[test]
    fn values_open_only_in_their_context() {
        let cipher = ValueCipher::new(&[7; KEY_BYTES]);
        for value in [&b""[..], b"vote", &[9; 10_000]] {
            let sealed = cipher.seal(b"key", value);
            assert_ne!(sealed, cipher.seal(b"key", value), "a nonce is never repeated");
            // Another process with the same key.
            let other = ValueCipher::new(&[7; KEY_BYTES]);
            assert_eq!(other.open(b"key", &sealed).unwrap(), value);
            assert_eq!(cipher.open(b"other", &sealed), Err(DecryptError));
            assert_eq!(cipher.open(b"key", &sealed[1..]), Err(DecryptError));
            assert_eq!(cipher.open(b"key", &sealed[..20]), Err(DecryptError));
            assert_eq!(ValueCipher::new(&[8; KEY_BYTES]).open(b"key", &sealed), Err(DecryptError));
        }
        assert_eq!(cipher.pseudonym(b"a"), ValueCipher::new(&[7; KEY_BYTES]).pseudonym(b"a"));
        assert_ne!(cipher.pseudonym(b"a"), cipher.pseudonym(b"b"));
    }

    #[test]
    fn stored_values_stay_readable() {
        let sealed = hex::decode(concat!(
            "000000000000000001010101010101010101010101010101",
            "cf17d958",
            "5fd0e2de6816ace5a84f2ad4a43b29e9"
        ));
        assert_eq!(ValueCipher::new(&[7; KEY_BYTES]).open(b"key", &sealed.unwrap()).unwrap(), b"vote");
    }

    #[test]
    fn any_part_of_a_file_can_be_decrypted() {
        let cipher = FileCipher::new(&[7; KEY_BYTES]);
        let plain: Vec<u8> = (0..1_000).map(|at| at as u8).collect();
        let mut file = plain.clone();
        cipher.apply(0, &mut file[..333]);
        cipher.apply(333, &mut file[333..]);
        assert!(file.iter().zip(&plain).filter(|(a, b)| a == b).count() < 30);
        for (from, to) in [(0, 1_000), (1, 16), (17, 900), (999, 1_000)] {
            let mut part = file[from..to].to_vec();
            cipher.apply(from as u64, &mut part);
            assert_eq!(part, plain[from..to]);
        }
    }
}

//! Encryption: AES-256 in counter mode, authenticated by Poly1305-AES, with a key from scrypt.

use aes::cipher::{BlockEncrypt as _, KeyInit as _, KeyIvInit as _, StreamCipher as _};
use aes::{Aes128, Aes256};
use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use poly1305::Poly1305;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use subtle::ConstantTimeEq as _;

use crate::id::random;

/// The memory and the repetitions that a key file may ask of scrypt.
const MEMORY_MAX: u64 = 2 << 30;
const PARALLEL_MAX: u32 = 1024;

/// A key. It cannot be printed.
pub struct Key {
    encrypt: [u8; 32],
    k: [u8; 16],
    r: [u8; 16],
}

/// A file in `keys`: the master key under a password.
#[derive(Serialize, Deserialize)]
pub struct KeyFile {
    created: String,
    kdf: String,
    #[serde(rename = "N")]
    n: u64,
    r: u32,
    p: u32,
    salt: String,
    data: String,
}

impl Key {
    /// From the three parts, one after the other.
    pub fn from_bytes(bytes: &[u8; 64]) -> Key {
        let ((halves, _), (quarters, _)) = (bytes.as_chunks(), bytes.as_chunks());
        Key { encrypt: halves[0], k: quarters[2], r: quarters[3] }
    }

    /// Encrypts with a new nonce.
    pub fn seal(&self, plain: &[u8]) -> Vec<u8> {
        let (nonce, mut sealed) = (random::<16>(), Vec::with_capacity(plain.len() + 32));
        sealed.extend(nonce);
        sealed.extend_from_slice(plain);
        self.apply(&nonce, &mut sealed[16..]);
        sealed.extend(self.tag(&nonce, &sealed[16..]));
        sealed
    }

    /// `None` unless this key has sealed exactly these bytes.
    pub fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_first_chunk::<16>()?;
        let (secret, tag) = rest.split_last_chunk::<16>()?;
        let mut plain = bool::from(self.tag(nonce, secret).ct_eq(tag)).then(|| secret.to_vec())?;
        self.apply(nonce, &mut plain);
        Some(plain)
    }

    fn apply(&self, nonce: &[u8; 16], bytes: &mut [u8]) {
        ctr::Ctr128BE::<Aes256>::new(&self.encrypt.into(), nonce.into()).apply_keystream(bytes);
    }

    fn tag(&self, nonce: &[u8; 16], secret: &[u8]) -> [u8; 16] {
        let mut pad = (*nonce).into();
        Aes128::new(&self.k.into()).encrypt_block(&mut pad);
        let key = [&self.r[..], &pad[..]].concat();
        Poly1305::new(key[..].into()).compute_unpadded(secret).into()
    }
}

impl KeyFile {
    /// Protects a master key, with restic's default effort.
    pub fn new(master: &Key, password: &[u8], created: String) -> Result<KeyFile> {
        let (salt, data) = (STANDARD.encode(random::<64>()), String::new());
        let mut file =
            KeyFile { created, kdf: "scrypt".into(), n: 1 << 15, r: 8, p: 1, salt, data };
        let [encrypt, k, r] =
            [&master.encrypt[..], &master.k, &master.r].map(|part| STANDARD.encode(part));
        let plain = json!({ "mac": { "k": k, "r": r }, "encrypt": encrypt }).to_string();
        file.data = STANDARD.encode(file.derive(password)?.seal(plain.as_bytes()));
        Ok(file)
    }

    /// The master key; `None` for another password.
    pub fn open(&self, password: &[u8]) -> Result<Option<Key>> {
        let Some(plain) = self.derive(password)?.open(&STANDARD.decode(&self.data)?) else {
            return Ok(None);
        };
        // The error of a parser might quote the key.
        let parse = || {
            let key: Value = serde_json::from_slice(&plain).ok()?;
            let part = |text: &Value| STANDARD.decode(text.as_str()?).ok();
            let bytes = [part(&key["encrypt"])?, part(&key["mac"]["k"])?, part(&key["mac"]["r"])?];
            Some(Key::from_bytes(&bytes.concat().try_into().ok()?))
        };
        parse().map(Some).context("it holds no key")
    }

    /// Its effort, which whoever can write to the repository may have chosen.
    pub fn effort(&self) -> Result<scrypt::Params> {
        let memory = self.n.saturating_mul(128).saturating_mul(self.r.into());
        ensure!(self.kdf == "scrypt" && self.n.is_power_of_two(), "its kind is unknown");
        let is_sane = self.r <= PARALLEL_MAX && self.p <= PARALLEL_MAX;
        ensure!(is_sane && memory <= MEMORY_MAX, "it needs too much effort");
        scrypt::Params::new(self.n.ilog2() as u8, self.r, self.p, 64).ok().context("it is invalid")
    }

    fn derive(&self, password: &[u8]) -> Result<Key> {
        let (mut bytes, salt) = ([0; 64], STANDARD.decode(&self.salt)?);
        scrypt::scrypt(password, &salt, &self.effort()?, &mut bytes)
            .ok()
            .context("it is invalid")?;
        Ok(Key::from_bytes(&bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_changed_or_cut_message_opens() {
        let key = Key::from_bytes(&random());
        let sealed = key.seal(b"a secret");
        assert_eq!(key.open(&sealed).as_deref(), Some(&b"a secret"[..]));
        for at in 0..sealed.len() {
            let flipped = [&sealed[..at], &[sealed[at] ^ 1], &sealed[at + 1..]].concat();
            assert_eq!((key.open(&flipped), key.open(&sealed[..at])), (None, None));
        }
    }
}

//! The keyring files of the machines, and the decryption of what the drives store.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_cipher::{BlockCipher, CipherError, DataKey, Entropy, KeyId, Keyring, MasterKey};
use ashlar_control::ids::VolumeId;
use ashlar_control::volumes::Volume;
use ashlar_io::BLOCK_BYTES;
use ashlar_sim::value::Value;
use ashlar_sim::{Random, Simulation};

/// A generator of its own, so that the size of a key does not change the rest of a run.
#[derive(Clone)]
pub(crate) struct SimEntropy(Rc<RefCell<Random>>);

impl Entropy for SimEntropy {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), CipherError> {
        bytes.fill_with(|| self.0.borrow_mut().bits() as u8);
        Ok(())
    }
}

/// The keys of a run.
pub(crate) struct Keys {
    pub(crate) entropy: SimEntropy,
    /// The contents of an intact keyring file. The operator destroys the keys that it removes.
    file: RefCell<Keyring>,
    /// The number of faults of each machine's file.
    faults: RefCell<BTreeMap<usize, u32>>,
    ciphers: RefCell<BTreeMap<VolumeId, BlockCipher>>,
}

fn decrypt(cipher: &mut BlockCipher, block: u64, bytes: &[u8]) -> Option<Value> {
    let mut plain = bytes.to_vec();
    cipher.decrypt(block * BLOCK_BYTES as u64, &mut plain).expect("decrypt block");
    Value::decode(block, &plain)
}

impl Keys {
    pub(crate) fn new(simulation: &Simulation) -> Self {
        let entropy = SimEntropy(Rc::new(Random::new(simulation.seed()).into()));
        Self { entropy, file: RefCell::default(), faults: RefCell::default(), ciphers: RefCell::default() }
    }

    pub(crate) fn are_used(&self) -> bool {
        self.file.borrow().ids().next().is_some()
    }

    pub(crate) fn keyring(&self) -> Keyring {
        self.file.borrow().clone()
    }

    /// Adds a key to all files.
    pub(crate) fn add(&self) -> KeyId {
        let key = MasterKey::generate(&self.entropy).expect("generate key");
        self.file.replace_with(|file| file.keys().chain([key.clone()]).collect());
        key.id()
    }

    /// Destroys all other keys.
    pub(crate) fn keep_only(&self, id: KeyId) {
        self.file.replace_with(|file| file.keys().filter(|key| key.id() == id).collect());
    }

    /// Breaks a machine's file until [`Self::provide`].
    pub(crate) fn withhold(&self, machine: usize) {
        *self.faults.borrow_mut().entry(machine).or_default() += 1;
    }

    pub(crate) fn provide(&self, machine: usize) {
        *self.faults.borrow_mut().entry(machine).or_default() -= 1;
    }

    pub(crate) fn is_missing_on(&self, machine: usize) -> bool {
        self.faults.borrow().get(&machine).is_some_and(|faults| *faults > 0)
    }

    /// Learns the data key of a new record.
    pub(crate) fn observe(&self, id: VolumeId, volume: &Volume) {
        if let Some(encryption) = &volume.encryption {
            self.ciphers.borrow_mut().entry(id).or_insert_with(|| {
                let key =
                    DataKey::unwrap(&self.keyring(), &encryption.data_key, volume.spec.block_size.bytes());
                key.and_then(|key| key.cipher()).expect("a new volume has a key that still exists (E12)")
            });
        }
    }

    /// Decodes a stored block of a volume. Plaintext in an encrypted one is garbage.
    pub(crate) fn decode(&self, volume: VolumeId, block: u64, bytes: &[u8]) -> Option<Value> {
        match self.ciphers.borrow_mut().get_mut(&volume) {
            Some(cipher) => decrypt(cipher, block, bytes),
            None => Value::decode(block, bytes),
        }
    }

    /// Returns a test for the stored blocks of any volume that have a version. It decrypts only those that start with
    /// the right AES block, because searches cover whole drives.
    pub(crate) fn matcher(&self, block: u64, value: Value) -> impl Fn(&[u8]) -> bool {
        let mut plain = vec![0; BLOCK_BYTES];
        value.fill(block, &mut plain);
        let mut forms = Vec::from_iter(self.ciphers.borrow_mut().values_mut().map(|cipher| {
            let mut stored = plain.clone();
            cipher.encrypt(block * BLOCK_BYTES as u64, None, &mut stored).expect("encrypt block");
            stored
        }));
        forms.push(plain);
        move |bytes| {
            forms.iter().any(|form| form[..16] == bytes[..16]) && self.decode_any(block, bytes) == Some(value)
        }
    }

    /// Decodes a stored block of any volume.
    pub(crate) fn decode_any(&self, block: u64, bytes: &[u8]) -> Option<Value> {
        let decrypted =
            || self.ciphers.borrow_mut().values_mut().find_map(|cipher| decrypt(cipher, block, bytes));
        Value::decode(block, bytes).or_else(decrypted)
    }
}

//! The keyring files of the machines, the operator's rotations, and the decryption of what the drives store.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_cipher::{BlockCipher, CipherError, DataKey, Entropy, KeyId, Keyring, MasterKey};
use ashlar_control::Command;
use ashlar_control::command::EncryptionChange;
use ashlar_control::ids::VolumeId;
use ashlar_control::state::Volume;
use ashlar_io::{BLOCK_BYTES, World};
use ashlar_proto::v1::MasterKeyState;
use ashlar_sim::value::Value;
use ashlar_sim::{Random, Simulation};
use ashlar_workflows::Workflows;

use crate::cluster::Process;
use crate::operator::Operator;

/// Interval at which a node reads its keyring file.
const READ_INTERVAL: Duration = Duration::from_secs(1);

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
    is_rotating: Cell<bool>,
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
        let (file, faults, is_rotating, ciphers) = Default::default();
        Self { entropy, file, faults, is_rotating, ciphers }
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
        self.faults.borrow().get(&machine) > Some(&0)
    }

    /// Lets a process read its file from now on, if the run has keys. A broken one is unreadable, or has another key.
    pub(crate) fn supply(self: &Rc<Self>, process: &Process) {
        let Some(agent) = process.agent.get().cloned().filter(|_| self.are_used()) else { return };
        let keys = Rc::clone(self);
        let world = process.world.clone();
        let machine = process.environment.machine;
        let wrong = MasterKey::generate(&self.entropy).ok().filter(|_| world.random().is_multiple_of(2));
        let broken = wrong.map(|key| Keyring::from_iter([key])).ok_or_else(|| "injected fault".to_owned());
        let read = move || {
            agent.set_keyring(if keys.is_missing_on(machine) { broken.clone() } else { Ok(keys.keyring()) })
        };
        read();
        process.world.spawn(async move {
            loop {
                world.sleep(READ_INTERVAL).await;
                read();
            }
        });
    }

    /// Learns the data key of a new record.
    pub(crate) fn observe(&self, id: VolumeId, volume: &Volume) {
        if let Some(encryption) = &volume.encryption {
            self.ciphers.borrow_mut().entry(id).or_insert_with(|| {
                let key = DataKey::unwrap(&self.keyring(), &encryption.data_key, volume.block_size.bytes());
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

impl Operator {
    /// Gives the cluster its first master key, and makes encryption the default.
    pub(crate) async fn enable_encryption(&self) {
        let key = self.cluster.keys.add();
        self.cluster.processes().iter().for_each(|process| self.cluster.keys.supply(process));
        let change = EncryptionChange::SetDefault { is_default: true };
        while !self.activate(key).await
            || !self.propose(Command::ChangeEncryption { change: change.clone() }).await
        {
            self.pause().await;
        }
    }

    pub(crate) async fn activate(&self, key: KeyId) -> bool {
        self.outcome(Workflows(self).activate_master_key(key).await).is_some()
    }

    /// Returns whether the cluster calls all other keys unused.
    pub(crate) async fn needs_only(&self, key: KeyId) -> bool {
        let incarnation = self.cluster.versioned_state().revision.incarnation;
        let keys = Workflows(self).list_master_keys().await.expect("the operator waits for a leader").keys;
        let expected =
            |id: &str| if id == key.to_string() { MasterKeyState::Current } else { MasterKeyState::Unused };
        keys.iter().any(|listed| listed.state() == MasterKeyState::Current)
            && keys.iter().all(|listed| listed.state() == expected(&listed.id))
            && self.cluster.versioned_state().revision.incarnation == incarnation
    }

    /// Replaces the master key, and destroys the old one as soon as the cluster allows it.
    pub(crate) async fn rotate(&self) {
        let key = self.cluster.keys.add();
        // A restore of the control plane can undo the activation.
        while !(self.activate(key).await && self.needs_only(key).await) {
            self.pause().await;
        }
        self.cluster.simulation.cover("rotations of the master key");
        self.cluster.keys.keep_only(key);
        // It still needs the old key.
        self.backup.take();
    }

    pub(crate) fn start_rotation(self: &Rc<Self>) {
        if !self.cluster.keys.is_rotating.replace(true) {
            self.spawn("rotate the master key".to_owned(), async |operator| {
                operator.rotate().await;
                operator.cluster.keys.is_rotating.set(false);
            });
        }
    }
}

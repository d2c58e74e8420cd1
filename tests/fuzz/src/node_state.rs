//! Loads node metadata from arbitrary rows. Whatever loads must survive being saved and backed up.
//!
//! Each line of the input is a row, `KEY=VALUE`. A `#` stands for all but the last digit of a UUID.

use std::cell::RefCell;
use std::collections::BTreeMap;

use ashlar_volume::state::{Batch, KeyValueStore, Row, State, StateError, load, save};
use futures_util::FutureExt as _;

use crate::outcome::Outcome;

const UUID_PREFIX: &str = "00000000-0000-0000-0000-00000000000";

const SEED: &str = r##"version=1
node="#1"
revision=7
cluster="#2"
observed_revision=[1,9]
is_restored=false
abandoned_devices=["#9"]
evacuated_devices=[]
pools/fast="#3"
added_pools/fast="#3"
added_devices//dev/a="fast"
devices/#4={"pool":"#3","path":"/dev/a","is_volatile":true,"presence":"present"}
devices/#5={"pool":"#3","path":"/dev/b","is_volatile":false,"presence":{"missing":{"since_s":5}}}
replicas/#6=[[{"id":"#7","pool":"#3","devices":["#4","#5"]}],[]]
takeovers/#6={"epoch":3,"node":"#1"}
volume_records/#6={"as_of":[1,8],"spec":"{}"}
scrubs/#6={"started_s":1,"ended_s":null,"position":[0,4]}
deleted/#8=["#4"]
stale_segments/#4=[["#6",1]]
foreign_volumes/#a="#b"
rosters/#2="{}""##;

struct Rows(RefCell<BTreeMap<Vec<u8>, Vec<u8>>>);

impl KeyValueStore for Rows {
    fn load(&self) -> Result<Vec<Row>, StateError> {
        Ok(self.0.borrow().clone().into_iter().collect())
    }

    async fn write(&self, batch: Batch) -> Result<(), StateError> {
        for (key, value) in batch {
            match value {
                Some(value) => self.0.borrow_mut().insert(key, value),
                None => self.0.borrow_mut().remove(&key),
            };
        }
        Ok(())
    }
}

pub(crate) fn run(input: &[u8]) -> Outcome {
    let text = String::from_utf8_lossy(input).replace('#', UUID_PREFIX);
    let rows = text.lines().filter_map(|line| line.split_once('='));
    let rows = Rows(RefCell::new(rows.map(|(key, value)| (key.into(), value.into())).collect()));
    let Ok(Some(mut state)) = load(&rows) else { return Outcome::Rejected };
    save(&rows, &state).now_or_never().expect("rows are in memory").expect("save state");
    assert_eq!(load(&rows).expect("load saved state").as_ref(), Some(&state));
    let backup = serde_json::to_vec(&state).expect("encode backup");
    assert_eq!(serde_json::from_slice::<State>(&backup).expect("decode backup"), state);
    let replicas: Vec<_> = state.devices.keys().flat_map(|device| state.replicas_on(*device)).collect();
    for (segment, _) in replicas {
        state.forget_volume(segment.volume);
    }
    state.set_cluster(state.node.0);
    Outcome::Accepted
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    vec![SEED.into()]
}

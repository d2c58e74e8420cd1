//! Settings records, and the adoption of a series.

use std::fs;
use std::path::Path;

use ashlar_backup::{LiveObjects, Manifest, Owner, SeriesName};
use uuid::Uuid;

use super::{KEY, SAMPLE, backup, files, manifest, open, put_run, put_sample, restore, series};

#[tokio::test]
async fn golden_settings_and_owner_are_read() {
    const SETTINGS: &str = r#"{"replica_count":2}"#;
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/adopted");
    let cluster = Uuid::from_u128(9);
    // A second adoption would raise the term.
    if std::env::var_os("ASHLAR_WRITE_GOLDEN").is_some() && !directory.exists() {
        fs::create_dir_all(&directory).expect("create directory");
        let target = open(&directory, Some(KEY)).await;
        target.initialize().await.expect("set up target");
        let head = put_run(&target, 1, None, &[(0, b'a'), (1, b'b'), (7, b'c')]).await;
        let stored = target.seal_settings(&series(), 5, SETTINGS.to_owned()).expect("seal settings");
        target.put_settings(&series(), &stored).await.expect("store settings");
        let with_settings = Manifest { settings: Some(stored), ..manifest(&head) };
        target.put_manifest(&backup(1), with_settings).await.expect("store manifest");
        let survey = target.survey(&series()).await.expect("survey series");
        target.take_over(&series(), &survey, cluster).await.expect("adopt series");
    }
    let target = open(&directory, Some(KEY)).await;
    let stored = target.newest_settings(&series()).await.expect("read settings").expect("find settings");
    assert_eq!(target.open_settings(&series(), &stored), Ok(SETTINGS.as_bytes().to_vec()));
    assert_eq!(target.manifest(&backup(1)).await.expect("read manifest").settings, Some(stored));
    assert_eq!(target.owner(&series()).await, Ok(Some(Owner { term: 2_000_000, cluster })));
    assert_eq!(restore(&target, 1).await, Ok(SAMPLE[0]));
}

#[tokio::test]
async fn settings_are_secret_authentic_and_replaced_only_by_newer_ones() {
    let directory = tempfile::tempdir().expect("create directory");
    let target = open(directory.path(), Some(KEY)).await;
    put_sample(&target).await;
    for revision in [3, 5, 4] {
        let stored = target.seal_settings(&series(), revision, format!("\"host-{revision}\""));
        target.put_settings(&series(), &stored.expect("seal settings")).await.expect("store settings");
    }
    target.delete_settings(&series(), 5).await.expect("delete settings");
    let mut records = files(directory.path());
    records.retain(|path| path.parent().is_some_and(|parent| parent.ends_with("settings")));
    let [record] = &records[..] else { panic!("expected one record: {records:?}") };
    assert!(!fs::read_to_string(record).expect("read record").contains("host-"));
    let mut stored = target.settings(&series(), 5).await.expect("read settings");
    assert_eq!(target.open_settings(&series(), &stored), Ok(b"\"host-5\"".to_vec()));
    stored.revision = 6;
    assert!(target.open_settings(&series(), &stored).is_err(), "an old record passes for a new one");
}

#[tokio::test]
async fn only_the_adoption_of_a_renamed_series_depends_on_name_records() {
    const REVISION: u64 = 1 << 40;
    let directory = tempfile::tempdir().expect("create directory");
    let target = open(directory.path(), None).await;
    put_sample(&target).await;
    let renamed = SeriesName { renamed_to: Some("shop".to_owned()), ..series() };
    target.put_name(&renamed, REVISION).await.expect("store name");
    let survey = target.survey(&series()).await.expect("survey series");
    let cluster = Uuid::from_u128(9);
    assert!(target.take_over(&series(), &survey, cluster).await.expect("adopt series") < REVISION);
    assert!(target.take_over(&renamed, &survey, cluster).await.expect("adopt series") > REVISION);
}

#[tokio::test]
async fn former_owner_that_ignores_the_adoption_spares_the_new_chain() {
    let directory = tempfile::tempdir().expect("create directory");
    let target = open(directory.path(), None).await;
    put_sample(&target).await;
    let cluster = Uuid::from_u128(9);
    let before = target.survey(&series()).await.expect("survey series");
    let term = target.take_over(&series(), &before, cluster).await.expect("adopt series");
    assert_eq!(target.owner(&series()).await, Ok(Some(Owner { term, cluster })));
    let rival = Uuid::from_u128(8);
    let after = target.survey(&series()).await.expect("survey series");
    assert_eq!(after.version(cluster), before.version(cluster));
    assert_ne!(after.version(rival), before.version(rival));
    assert!(target.take_over(&series(), &before, rival).await.is_err(), "two clusters share a term");

    let head = put_run(&target, term, None, &[(0, b'a'), (1, b'b'), (7, b'c')]).await;
    target.put_manifest(&backup(term), manifest(&head)).await.expect("store manifest");
    let nothing = LiveObjects { next_number: 100_000, open_attempt: 100_000, ..LiveObjects::default() };
    target.collect(&series(), &nothing).await.expect("collect series");
    assert!(restore(&target, 1).await.is_err());
    assert_eq!(restore(&target, term).await, Ok(SAMPLE[0]));
}

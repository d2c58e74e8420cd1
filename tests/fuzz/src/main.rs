//! Runs the target named by `FUZZ_TARGET` under libFuzzer. `ops/scripts/fuzz` builds and starts this program.
#![no_main]

use std::path::Path;
use std::sync::LazyLock;
use std::{env, fs, process};

use ashlar_fuzz::{TARGETS, Target};

/// Without `FUZZ_TARGET`, the program lists the targets and exits.
static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let Ok(name) = env::var("FUZZ_TARGET") else {
        for target in TARGETS {
            println!("{}", target.name);
        }
        process::exit(0);
    };
    Target::named(&name).unwrap_or_else(|| {
        eprintln!("unknown fuzz target {name}");
        process::exit(2);
    })
});

/// Copies the target's corpus to the directory `FUZZ_CORPUS`, before libFuzzer reads it.
fn copy_corpus(target: &Target) {
    let Some(directory) = env::var_os("FUZZ_CORPUS") else { return };
    for (name, input) in target.corpus().expect("read corpus") {
        fs::write(Path::new(&directory).join(name), input).expect("write corpus");
    }
}

libfuzzer_sys::fuzz_target!(init: copy_corpus(&TARGET), |input: &[u8]| {
    (TARGET.run)(input);
});

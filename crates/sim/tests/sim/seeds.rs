//! Some seeds that are always the same, and some that nobody has seen yet.

use std::process::Command;

fn run(first: u64, seeds: u64) {
    let mut simulation = Command::new(env!("CARGO_BIN_EXE_understudy-sim"));
    let (first, seeds) = (first.to_string(), seeds.to_string());
    let output = simulation.args(["--jobs", "2", "--seed", &first, "--seeds", &seeds]).output().expect("a simulation");
    let text = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    println!("{text}");
    assert!(output.status.success());
}

#[test]
fn known_seeds_1_and_2() {
    run(1, 2);
}

#[test]
fn known_seeds_3_to_10() {
    run(3, 8);
}

mod long {
    use std::time::UNIX_EPOCH;

    use super::run;

    #[test]
    fn known_seeds_11_to_20() {
        run(11, 10);
    }

    #[test]
    fn known_seeds_21_to_30() {
        run(21, 10);
    }

    #[test]
    fn new_seeds() {
        // A failure prints the seed.
        run(UNIX_EPOCH.elapsed().expect("after 1970").as_secs(), 20);
    }
}

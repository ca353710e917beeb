//! A process of its own for a test that observes the whole process. nextest gives one to every test, but `cargo test` does not.

use std::process::Command;

const IN_CHILD: &str = "UNDERSTUDY_ISOLATED_TEST";

/// Returns false if the calling test is alone in its process. Otherwise it runs the test in a child process, and panics
/// unless the test passes there.
#[must_use = "the test must return if this is true"]
pub fn has_passed_in_own_process() -> bool {
    if ["NEXTEST", IN_CHILD].iter().any(|variable| std::env::var_os(variable).is_some()) {
        return false;
    }

    let output = this_test().env(IN_CHILD, "true").output().expect("the test binary runs");

    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains(" 1 passed;"), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    true
}

/// The command that runs the calling test in another process. The caller adds a variable by which the test knows that it is the child.
pub fn this_test() -> Command {
    let thread = std::thread::current();
    let test = thread.name().expect("the thread of a test has the test's name");

    let mut command = Command::new(std::env::current_exe().expect("the test binary"));
    command.args(["--exact", test, "--nocapture"]);
    command
}

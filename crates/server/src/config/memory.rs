//! Finds out how much memory the process may use, for the default of the setting `memory`.

use std::path::Path;

use procfs::{Current, Meminfo};
use understudy_rules::resources::memory::default_memory;

/// Assumed where `/proc/meminfo` does not exist.
const MACHINE_BYTES_ASSUMED: u64 = 4 << 30;

pub(super) fn default_bytes() -> u64 {
    let machine_bytes = Meminfo::current().map_or(MACHINE_BYTES_ASSUMED, |memory| memory.mem_total);
    default_memory(machine_bytes, cgroup_bytes(Path::new("/")))
}

/// The lowest limit of the process's cgroup and its ancestors, in either version of cgroups.
///
/// A container may see its own cgroup at the mount point, although `/proc` shows the path on the host. That path does
/// not exist then, and the last ancestor finds the limit.
fn cgroup_bytes(root: &Path) -> Option<u64> {
    let memberships = std::fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let mut limits = Vec::new();
    for line in memberships.lines() {
        let (mount, files, path): (_, &[&str], _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", path] => ("sys/fs/cgroup", &["memory.max", "memory.high"], path),
            [_, controllers, path] if controllers.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"], path)
            }
            _ => continue,
        };
        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            // Without a limit, version 2 has the word "max".
            let read =
                |file| std::fs::read_to_string(root.join(mount).join(group).join(file)).ok()?.trim().parse().ok();
            limits.extend(files.iter().filter_map::<u64, _>(read));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn root(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        root
    }

    #[test]
    fn the_lowest_limit_of_all_ancestors_counts() {
        let root = root(&[
            ("proc/self/cgroup", "0::/a.slice/b.service\n"),
            ("sys/fs/cgroup/a.slice/b.service/memory.max", "max\n"),
            ("sys/fs/cgroup/a.slice/b.service/memory.high", "900\n"),
            ("sys/fs/cgroup/a.slice/memory.max", "700\n"),
            ("sys/fs/cgroup/other.slice/memory.max", "1\n"),
        ]);
        assert_eq!(cgroup_bytes(root.path()), Some(700));
    }

    #[test]
    fn a_container_finds_its_limit_at_the_mount_point() {
        let first = root(&[
            ("proc/self/cgroup", "5:cpu:/x\n4:memory:/docker/1f\n0::/\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "500\n"),
        ]);
        let second = root(&[("proc/self/cgroup", "0::/\n"), ("sys/fs/cgroup/memory.max", "600\n")]);
        assert_eq!([first, second].map(|root| cgroup_bytes(root.path())), [Some(500), Some(600)]);
    }

    #[test]
    fn missing_or_malformed_files_give_no_limit() {
        for root in [root(&[]), root(&[("proc/self/cgroup", "x\n0::/\n")])] {
            assert_eq!(cgroup_bytes(root.path()), None);
        }
    }
}

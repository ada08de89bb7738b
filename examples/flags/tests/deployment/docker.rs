//! Executes the steps of the Dockerfile as far as possible without Docker.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::machine::Machine;
use crate::process::{Launch, Request};
use crate::{deployed, repository, with_timeout};

/// Runs the first stage. Instead of a release build, which takes minutes, cargo resolves the
/// package with the same options.
#[test]
fn build_stage_creates_the_entry_point() {
    let image = Image::parse();
    assert_eq!(command_in_comment("build"), ["--file", DOCKERFILE, "--tag", "flags", "."]);
    let (stage, directory) = (Machine::single(), step(&image.build, "WORKDIR"));
    let source = stage.path(directory);
    assert_eq!(step(&image.build, "COPY"), ". .");
    let mut files = Vec::new();
    copy_context(Path::new(""), &source, &mut files);
    check_included_files(&source, &files);

    let options = step(&image.build, "RUN").strip_prefix("cargo build --release ").unwrap();
    let mut tree = Command::new(env!("CARGO"));
    tree.args(["tree", "--offline", "--edges=no-dev", "--depth=0"]).args(options.split(' '));
    let tree = tree.current_dir(&source).output().unwrap();
    assert!(tree.status.success(), "{}", String::from_utf8_lossy(&tree.stderr));
    let package = String::from_utf8(tree.stdout).unwrap();
    assert!(package.starts_with(concat!(env!("CARGO_PKG_NAME"), " v")), "{package}");
    assert!(package.contains("\nkontiki-cli v"), "{package}");

    let binary = Path::new(env!("CARGO_BIN_EXE_flags")).file_name().unwrap().display();
    let (base, name) = step(&image.build, "FROM").split_once(" AS ").unwrap();
    let built = format!("{directory}/target/release");
    let copy = format!("--from={name} {built}/{binary} {built}/kontiki /usr/local/bin/");
    assert_eq!(image.entry_point, format!("/usr/local/bin/{binary}"));
    assert_eq!(step(&image.last, "COPY"), copy);
    // The program needs the C library with which it was built.
    let release = base.rsplit_once('-').unwrap().1;
    assert_eq!(step(&image.last, "FROM"), format!("debian:{release}-slim"));
}

#[test]
fn volume_belongs_to_a_user_other_than_root() {
    let image = Image::parse();
    let (user, group) = image.user.split_once(':').unwrap();
    // Kubernetes can verify `runAsNonRoot` only for a number.
    assert_ne!(user.parse::<u32>().unwrap(), 0);
    let volume = step(&image.last, "VOLUME");
    assert_eq!(step(&image.last, "RUN"), format!("install -d -o {user} -g {group} {volume}"));
    let position = |name: &str| image.last.iter().position(|(step, _)| step == name);
    assert!(position("RUN") < position("VOLUME") && position("RUN") < position("USER"));
}

#[test]
fn container_serves_requests_and_keeps_its_volume() {
    let (image, machine, run) = (Image::parse(), Machine::single(), command_in_comment("run"));
    let at = |word: &str| run.iter().position(|one| one == word).unwrap();
    let port = run[at("--publish") + 1].rsplit(':').next().unwrap();
    assert!(step(&image.last, "EXPOSE").split(' ').any(|exposed| exposed == port));
    let volume = machine.path(step(&image.last, "VOLUME"));
    std::fs::create_dir(&volume).unwrap();
    let launch = image.run(&machine, &run[at("flags") + 1..], &[]);
    let flag = Request::new(&machine.address(port.parse().unwrap()), "/flags/dark-mode");
    with_timeout(async {
        let container = launch.start().serving().await;
        assert_eq!(flag.clone().put("true").succeed().await, "null");
        container.terminate().await;
        assert_ne!(volume.read_dir().unwrap().count(), 0, "the data is not in the volume");
        let _container = launch.start().serving().await;
        assert_eq!(flag.put("false").succeed().await, "true");
    });
}

/// The instructions of the Dockerfile.
pub(crate) struct Image {
    build: Vec<Step>,
    last: Vec<Step>,
    entry_point: String,
    pub(crate) user: String,
}

/// An instruction and the rest of its line.
type Step = (String, String);

impl Image {
    pub(crate) fn parse() -> Self {
        let file = deployed("Dockerfile").replace("\\\n", " ");
        let lines = file.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let steps = lines.map(|line| line.split_once(' ').unwrap());
        let mut build: Vec<Step> = steps.map(|(name, rest)| (name.into(), rest.into())).collect();
        let known =
            ["COPY", "ENTRYPOINT", "ENV", "EXPOSE", "FROM", "RUN", "USER", "VOLUME", "WORKDIR"];
        for (name, _) in &build {
            assert!(known.contains(&name.as_str()), "the tests do not execute {name}");
        }
        let last = build.split_off(build.iter().rposition(|(name, _)| name == "FROM").unwrap());
        let entry_point = serde_json::from_str(step(&last, "ENTRYPOINT"));
        let [entry_point]: [String; 1] = entry_point.expect("a shell would receive the signals");
        Self { user: step(&last, "USER").to_owned(), build, last, entry_point }
    }

    /// Prepares a container. Its variables override those of the image.
    pub(crate) fn run(
        &self,
        machine: &Machine,
        arguments: &[String],
        variables: &[(String, String)],
    ) -> Launch {
        let own = step(&self.last, "ENV").split_whitespace().map(|v| v.split_once('=').unwrap());
        let added = variables.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        machine.launch(arguments, &own.chain(added).collect::<Vec<_>>())
    }
}

/// Returns the only instruction of a stage with this name.
fn step<'a>(stage: &'a [Step], name: &str) -> &'a str {
    let found: Vec<_> = stage.iter().filter(|(step, _)| step == name).collect();
    assert_eq!(found.len(), 1, "the number of instructions {name}");
    &found[0].1
}

/// Returns the arguments of a command of Docker at the top of the Dockerfile.
fn command_in_comment(command: &str) -> Vec<String> {
    let file = deployed("Dockerfile");
    let (_, rest) = file.split_once(&format!("#   docker {command} ")).unwrap();
    rest.lines().next().unwrap().split(' ').map(str::to_owned).collect()
}

/// Copies a directory of the repository without what `.dockerignore` excludes, and lists the files.
fn copy_context(directory: &Path, to: &Path, files: &mut Vec<PathBuf>) {
    let patterns = std::fs::read_to_string(repository().join(".dockerignore")).unwrap();
    let patterns = patterns.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let is_excluded = |path: &Path| {
        patterns.clone().any(|pattern| {
            let name = pattern.strip_prefix("**/").unwrap_or(pattern);
            assert!(!name.contains(['*', '?', '[', '!']), "the tests do not support {pattern}");
            if name == pattern { path == Path::new(name) } else { path.ends_with(name) }
        })
    };
    std::fs::create_dir_all(to.join(directory)).unwrap();
    for entry in repository().join(directory).read_dir().unwrap().map(Result::unwrap) {
        let path = directory.join(entry.file_name());
        if is_excluded(&path) {
            continue;
        }
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            copy_context(&path, to, files);
        } else if kind.is_symlink() {
            std::os::unix::fs::symlink(entry.path().read_link().unwrap(), to.join(&path)).unwrap();
        } else if kind.is_file() {
            std::fs::copy(entry.path(), to.join(&path)).unwrap();
            files.push(path);
        }
    }
}

/// Checks that the context has the code of the program, and the files that this code includes.
fn check_included_files(context: &Path, files: &[PathBuf]) {
    for directory in ["cli/src", "examples/flags/src", "protoc", "src", "transports/tcp/src"] {
        check_is_complete(context, Path::new(directory));
    }
    let is_code = |path: &&PathBuf| path.extension().is_some_and(|ending| ending == "rs");
    let is_used = |path: &&PathBuf| path.starts_with("src") || path.starts_with("transports");
    for path in files.iter().filter(is_code).filter(is_used).map(|path| context.join(path)) {
        for rest in std::fs::read_to_string(&path).unwrap().split("include_str!(\"").skip(1) {
            let included = path.with_file_name(rest.split('"').next().unwrap());
            assert!(included.exists(), "{} is not in the context", included.display());
        }
    }
}

fn check_is_complete(context: &Path, directory: &Path) {
    for entry in repository().join(directory).read_dir().unwrap().map(Result::unwrap) {
        let path = directory.join(entry.file_name());
        if path.ends_with("target") {
            continue;
        }
        assert!(context.join(&path).exists(), "{} is not in the context", path.display());
        if entry.path().is_dir() {
            check_is_complete(context, &path);
        }
    }
}

const DOCKERFILE: &str = "examples/flags/deploy/Dockerfile";

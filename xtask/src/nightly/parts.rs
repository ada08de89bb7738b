//! The parts of the long test suite, and the programs that they need.

pub(super) struct Part {
    pub(super) name: &'static str,
    /// The arguments of `cargo xtask`. `SEED` stands for the first seed of the day.
    pub(super) command: &'static str,
    pub(super) summary: &'static str,
    /// What the part does not install itself. Some of these packages would start a system service.
    pub(super) needs: &'static [Requirement],
}

pub(super) struct Requirement {
    /// A command that succeeds if the requirement is met.
    pub(super) check: &'static str,
    pub(super) advice: &'static str,
}

pub(super) const PARTS: &[Part] = &[
    Part {
        name: "test",
        command: "test",
        summary: "both tiers of tests, including those that are too long for CI",
        needs: &[],
    },
    Part {
        name: "sim",
        command: "sim seeds --first SEED --count 4000 --must-see",
        summary: "full simulations, in which the seed selects features and faults",
        needs: &[],
    },
    Part {
        name: "sim-quick",
        command: "sim seeds --first SEED --count 20000 --quick --pairs 200",
        summary: "short simulations of each pair of features",
        needs: &[],
    },
    Part {
        name: "sim-objects",
        command: "sim seeds --first SEED --count 5000 --objects",
        summary: "simulations with stores in memory",
        needs: &[],
    },
    Part {
        name: "sim-bytes",
        command: "sim seeds --first SEED --count 3000 --bytes",
        summary: "simulations with the file stores and the TCP transport",
        needs: &[],
    },
    Part {
        name: "sim-groups",
        command: "sim seeds --first SEED --count 3000 --groups --must-see",
        summary: "simulations with ten groups on each server",
        needs: &[],
    },
    Part {
        name: "sim-lost-disks",
        command: "sim seeds --first SEED --count 10000 --lost-disks Minority --must-see",
        summary: "simulations in which a minority loses its disks",
        needs: &[],
    },
    Part {
        name: "sim-hidden-disks",
        command: "sim seeds --first SEED --count 3000 --lost-disks OnlyHidden --must-see",
        summary: "simulations in which disks are mounted late",
        needs: &[],
    },
    Part {
        name: "sim-outgrown",
        command: "sim seeds --first SEED --count 1000 --outgrown --must-see",
        summary: "simulations in which the state outgrows the disks",
        needs: &[],
    },
    Part {
        name: "sim-witness",
        command: "sim seeds --first SEED --count 20000 --witness --must-see",
        summary: "simulations of two servers and a witness",
        needs: &[],
    },
    Part {
        name: "sim-cases",
        command: "sim cases tests/tools/sim/mutants",
        summary: "the saved cases of the mutations, on the unchanged library",
        needs: &[],
    },
    Part {
        name: "sim-dark",
        command: "sim dark --count 60",
        summary: "no coverage probe fires without its trigger",
        needs: &[],
    },
    Part {
        name: "sim-steps",
        command: "sim steps --seed SEED",
        summary: "a fault at each step of each operation of a leader",
        needs: &[],
    },
    Part {
        name: "formation",
        command: "formation",
        summary: "simulated clusters form while servers crash and lose disks",
        needs: &[],
    },
    Part {
        name: "mutants",
        command: "mutants --fresh",
        summary: "mutation testing, with a new search for each mutation",
        needs: &[],
    },
    Part {
        name: "weak-tests",
        command: "weak-tests --count 40",
        summary: "a list of generated mutations that no quick test notices",
        needs: &[],
    },
    Part {
        name: "porcupine",
        command: "porcupine 1000",
        summary: "an independent check of simulated histories",
        needs: &[GO],
    },
    Part {
        name: "fuzz",
        command: "fuzz --inputs 5000000 --seed SEED",
        summary: "all fuzz targets",
        needs: &[],
    },
    Part {
        name: "fuzz-coverage",
        command: "fuzz coverage 600",
        summary: "all fuzz targets with libFuzzer",
        needs: &[],
    },
    Part {
        name: "instructions",
        command: "instructions",
        summary: "the instruction counts are compared with the baseline",
        needs: &[],
    },
    Part {
        name: "crash",
        command: "crash --cycles 150",
        summary: "real servers are killed under load",
        needs: &[],
    },
    Part {
        name: "crash-groups",
        command: "crash --cycles 50 --groups 100",
        summary: "real servers with many groups are killed under load",
        needs: &[],
    },
    Part {
        name: "chaos",
        command: "chaos --kills 20 --power-cuts 200",
        summary: "real servers under faults, with simulated power cuts on ext4 and xfs",
        needs: &[NAMESPACES],
    },
    Part {
        name: "chaos-groups",
        command: "chaos --groups 100",
        summary: "real servers with many groups under faults",
        needs: &[NAMESPACES],
    },
    Part {
        name: "replace",
        command: "replace --rounds 4",
        summary: "real servers and their disks are replaced under load",
        needs: &[],
    },
    Part {
        name: "witness",
        command: "witness",
        summary: "a real pair with a witness is killed, and Porcupine checks the histories",
        needs: &[GO],
    },
    Part {
        name: "databases",
        command: "databases faults",
        summary: "real servers with SQLite are killed, and their transfers are cut",
        needs: &[],
    },
    Part {
        name: "upgrade",
        command: "upgrade",
        summary: "a rolling upgrade from the last release under load",
        needs: &[],
    },
    Part {
        name: "nomad-clients",
        command: "nomad-clients",
        summary: "Nomad's Go client, python-nomad and curl use the operator API",
        needs: &[GO, PYTHON, CURL],
    },
    Part {
        name: "console",
        command: "console",
        summary: "the web console in Chromium while servers fail",
        needs: &[CHROMIUM, NODE, OPENSSL],
    },
    Part {
        name: "monitoring",
        command: "monitoring",
        summary: "metrics and alerts in Prometheus",
        needs: &[PROMETHEUS, PROMTOOL],
    },
    Part {
        name: "nginx",
        command: "nginx",
        summary: "the gRPC transport behind a proxy",
        needs: &[NGINX],
    },
    Part { name: "fjall", command: "fjall", summary: "the example on fjall", needs: &[] },
    Part {
        name: "frameworks",
        command: "frameworks",
        summary: "the examples for actix-web, tide and S3",
        needs: &[],
    },
    Part {
        name: "image",
        command: "image",
        summary: "the image of an example is built, and three containers form a cluster",
        needs: &[],
    },
    Part {
        name: "kubernetes",
        command: "kubernetes",
        summary: "rollouts and scaling with the API server and controllers of Kubernetes",
        needs: &[],
    },
    Part {
        name: "s3",
        command: "s3",
        summary: "a real pair with a witness in SeaweedFS",
        needs: &[],
    },
    Part {
        name: "arm64",
        command: "systems arm64",
        summary: "the demo and the tests of the stores run under qemu-user",
        needs: &[],
    },
    Part {
        name: "book",
        command: "book",
        summary: "the book is built, and its links are checked",
        needs: &[],
    },
    Part {
        name: "clone",
        command: "clone",
        summary: "the README's program in a new project",
        needs: &[],
    },
    Part {
        name: "package",
        command: "package",
        summary: "the crates are packaged, and a program runs with them",
        needs: &[],
    },
    Part {
        name: "protoc",
        command: "protoc",
        summary: "the three ways to generate the engine's code have the same result",
        needs: &[],
    },
    Part {
        name: "minimal-versions",
        command: "minimal-versions",
        summary: "the crates compile with their oldest permitted dependencies",
        needs: &[],
    },
    Part {
        name: "macos",
        command: "systems macos",
        summary: "the workspace is type-checked for Apple silicon",
        needs: &[],
    },
    Part {
        name: "windows",
        command: "systems windows",
        summary: "the demo and the tests for Windows run under Wine",
        needs: &[],
    },
    Part {
        name: "deny",
        command: "deny",
        summary: "the licenses and sources of the dependencies",
        needs: &[],
    },
    Part {
        name: "advisories",
        command: "deny advisories",
        summary: "the dependencies have no new security advisory",
        needs: &[],
    },
    Part { name: "peers", command: "peers", summary: "the benchmarks pass clippy", needs: &[] },
];

const CHROMIUM: Requirement = Requirement {
    check: "chromium --version",
    advice: "needs Chromium (Debian: apt-get install chromium)",
};
const NODE: Requirement = Requirement { check: "npm --version", advice: "needs Node.js 26" };
const OPENSSL: Requirement = Requirement {
    check: "openssl version",
    advice: "needs OpenSSL (Debian: apt-get install openssl)",
};
const CURL: Requirement =
    Requirement { check: "curl --version", advice: "needs curl (Debian: apt-get install curl)" };
const GO: Requirement =
    Requirement { check: "go version", advice: "needs Go (conda-forge: micromamba install go)" };
const NAMESPACES: Requirement =
    Requirement { check: "unshare --mount --net true", advice: "needs Linux and root" };
const NGINX: Requirement = Requirement {
    check: "nginx -v",
    advice: "needs nginx in PATH (Debian: apt-get install nginx-light)",
};
const PROMETHEUS: Requirement = Requirement {
    check: "prometheus --version",
    advice: "needs Prometheus (Debian: apt-get install prometheus)",
};
const PROMTOOL: Requirement = Requirement {
    check: "promtool --version",
    advice: "needs promtool (Debian: apt-get install prometheus)",
};
const PYTHON: Requirement = Requirement {
    check: "python3 -m ensurepip --version",
    advice: "needs Python with venv (Debian: apt-get install python3-venv)",
};

//! The recipes of `docs/guide/gateways.md`, with the commands and settings of that page. The tests replace only its
//! paths, addresses and user. Each checks that the gateway's clients and another host see each other's changes.

use std::fs::{self, Permissions};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use holdfast_tests::cluster::free_address;
use holdfast_tests::command::{find, must, quote, repository, shell};
use holdfast_tests::mount::Mount;
use holdfast_tests::process::Process;
use holdfast_tests::{Janitor, Up, can_mount, skip, until};

use crate::old_kernel::{LINUX_6_1, run_guest};

const LIMIT: Duration = Duration::from_secs(60);
/// The page's mount point.
const POINT: &str = "/srv/main";

/// The page's one code block that has this text.
fn block(text: &str) -> String {
    let page = fs::read_to_string(repository().join("docs/guide/gateways.md")).expect("readable");
    let blocks = page.split("```").skip(1).step_by(2).filter_map(|block| Some(block.split_once('\n')?.1));
    let [found] = Vec::from_iter(blocks.filter(|block| block.contains(text)))[..] else {
        panic!("docs/guide/gateways.md needs exactly one block with {text:?}")
    };
    found.to_owned()
}

/// A gateway's mount, and another host's.
struct Hosts {
    // Fields are dropped in order.
    janitor: Janitor,
    gateway: Mount,
    other: Up,
}

impl Hosts {
    fn start() -> Self {
        let other = Up::start(&["--metadata", "1", "--storage", "1", "--replicas", "1"]).expect("up is ready");
        let command = block("holdfast mount");
        let (_, options) = command.trim().split_once(" -o ").expect("mount options");
        let gateway = other.mount_again(options).expect("mounted");
        fs::set_permissions(other.folder(), Permissions::from_mode(0o777)).expect("set");
        Self { janitor: Janitor::start().expect("starts"), gateway, other }
    }

    /// A file on the local disk.
    fn local(&self, name: &str) -> PathBuf {
        self.other.folder().join(name)
    }

    /// Runs a shell command that becomes a server, and waits until it listens.
    fn serve(&self, name: &str, line: &str, address: &str) -> Process {
        let words = ["sh", "-c", &format!("exec env {line}")].map(str::to_owned).to_vec();
        let mut server = Process::new(name, words, &self.local(name).with_extension("log"), &self.janitor);
        server.start().expect("starts");
        let listens = until("the server to listen", LIMIT, || Ok(TcpStream::connect(address)?));
        listens.unwrap_or_else(|error| panic!("{error:#}\n{}", server.log_tail()));
        server
    }

    /// Stops the server before the mount that it uses.
    fn end(mut self, mut server: Process) {
        server.terminate(LIMIT).expect("ends");
        until("the server's children to leave", LIMIT, || self.gateway.unmount()).expect("unmounted");
    }
}

/// Several requests' worth of bytes.
fn content() -> Vec<u8> {
    (0..750_000u32).flat_map(u32::to_le_bytes).collect()
}

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).expect("listed");
    entries.map(|entry| entry.expect("listed").file_name().to_string_lossy().into_owned()).collect()
}

/// The settings that keep smbd on loopback and in a directory of its own.
fn private_samba(state: &Path, port: &str) -> String {
    let directories = ["private dir", "lock directory", "state directory", "cache directory", "pid directory"];
    let places = directories.map(|setting| format!("{setting} = {}\n", state.display())).concat();
    format!(
        "[global]\n{places}ncalrpc dir = {0}/rpc\nlog file = {0}/log\nsmb ports = {port}\ninterfaces = 127.0.0.1\n\
         bind interfaces only = yes\ndisable netbios = yes\nload printers = no\ndisable spoolss = yes\n",
        state.display()
    )
}

#[test]
fn samba_shares_a_mount() {
    if !can_mount("gateways::samba_shares_a_mount", &["smbd", "smbpasswd", "smbclient"]) {
        return;
    }
    let hosts = Hosts::start();
    let address = free_address().expect("a port");
    let (_, port) = address.rsplit_once(':').expect("a port");
    let state = hosts.local("samba");
    let share = block("[main]").replace(POINT, &hosts.gateway.path().to_string_lossy());
    fs::create_dir(&state).expect("made");
    fs::write(state.join("smb.conf"), private_samba(&state, port) + &share).expect("written");
    let config = quote(state.join("smb.conf"));
    shell(&format!("printf 'secret\\nsecret\\n' | smbpasswd -c {config} -s -a nobody"), LIMIT).expect("a user");
    let grant = block("chown").replace("alice", "nobody").replace(POINT, &quote(hosts.gateway.path()));
    shell(&grant, LIMIT).expect("the user may write");
    let smbd = quote(find("smbd").expect("installed"));
    let server = hosts.serve("smbd", &format!("{smbd} -s {config} -F --no-process-group --debug-stdout"), &address);
    let login = block("smbclient").trim().replace("gateway", "127.0.0.1").replace("alice", "nobody%secret");
    let client = |commands: &str| {
        let line = format!("cd {} && {login} -s {config} -p {port} -c '{commands}'", quote(hosts.other.folder()));
        shell(&line, LIMIT).expect("succeeds")
    };

    fs::write(hosts.local("sent"), content()).expect("written");
    client("mkdir d; put sent d/first; rename d/first d/file; put sent d/gone; del d/gone");
    let directory = hosts.other.mount().join("d");
    assert_eq!(names(&directory), ["file"]);
    assert!(fs::read(directory.join("file")).expect("read") == content());

    fs::write(directory.join("file"), "changed elsewhere").expect("written");
    fs::write(directory.join("added"), "").expect("written");
    assert!(client("get d/file received; ls d/*").contains("added"));
    assert_eq!(fs::read_to_string(hosts.local("received")).expect("read"), "changed elsewhere");
    hosts.end(server);
}

#[test]
fn rclone_serves_a_mount_as_s3() {
    let name = "gateways::rclone_serves_a_mount_as_s3";
    let Some(rclone) = std::env::var_os("HOLDFAST_TEST_RCLONE").map(PathBuf::from).or_else(|| find("rclone")) else {
        return skip(name, "rclone is not installed");
    };
    if !can_mount(name, &[]) {
        return;
    }
    let hosts = Hosts::start();
    let address = free_address().expect("a port");
    let recipe = |text| block(text).replace("127.0.0.1:9000", &address);
    let config = hosts.local("rclone.conf");
    fs::write(&config, recipe("[gateway]")).expect("written");
    let line = recipe("serve s3").replace(" rclone ", &format!(" {} ", quote(&rclone)));
    let server = hosts.serve("rclone", &line.replace(POINT, &quote(hosts.gateway.path())), &address);
    let client = |words: &str| {
        let mut command = Command::new(&rclone);
        command.current_dir(hosts.other.folder()).arg("--config").arg(&config).args(words.split(' '));
        // The client must not depend on the settings of the host.
        must(command.env_remove("AWS_CA_BUNDLE"), LIMIT).expect("succeeds")
    };

    fs::write(hosts.local("sent"), content()).expect("written");
    client("copyto sent gateway:bucket/d/file");
    let directory = hosts.other.mount().join("bucket/d");
    assert!(fs::read(directory.join("file")).expect("read") == content());
    assert_eq!(client("lsf gateway:bucket/d").trim(), "file");

    fs::write(directory.join("file"), "changed elsewhere").expect("written");
    fs::write(directory.join("added"), "").expect("written");
    assert_eq!(client("cat gateway:bucket/d/file").trim(), "changed elsewhere");
    assert_eq!(Vec::from_iter(client("lsf gateway:bucket/d").lines()), ["added", "file"]);
    client("deletefile gateway:bucket/d/file");
    assert_eq!(names(&directory), ["added"]);
    hosts.end(server);
}

#[test]
fn the_kernels_nfs_server_exports_a_mount() {
    let programs = ["exportfs", "rpc.mountd", "rpc.nfsd", "mount.nfs4", "mount", "dash"];
    let modules = "sunrpc grace lockd nfs_acl auth_rpcgss nfsd netfs fscache dns_resolver nfs nfsv4";
    let files = [
        ("mount.sh", block("holdfast mount")),
        ("exports", block("fsid=").replace("192.0.2.0/24", "127.0.0.1")),
        ("export.sh", block("exportfs")),
        ("client.sh", block("-t nfs4")),
    ];
    run_guest(
        "gateways::the_kernels_nfs_server_exports_a_mount",
        LINUX_6_1,
        "nfs_guest.py",
        &programs,
        modules,
        &files,
    );
}

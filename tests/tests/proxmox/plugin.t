# Calls the storage plugin as Proxmox VE does, in taint mode. plugin.rs starts the cluster and runs this file:
#
#   perl -T -I stand_in -I ops/proxmox plugin.t ASHLAR DIRECTORY
#
# DIRECTORY has the credentials `limited`, `foreign` (of another project) and `unlimited`. No device is attached,
# because that needs a Linux guest.
use strict;
use warnings;

use File::Temp qw(tempfile);
use Scalar::Util qw(tainted);
use Test::More;

use AshlarPlugin;

my $plugin = 'PVE::Storage::Custom::AshlarPlugin';
my ($program, $directory) = map { /\A(.*)\z/ } @ARGV;
my $scfg = { 'ashlar-replicas' => 1 };
my $MIB = 1 << 20;

%ENV = (
    ASHLAR_HOST_NQN => 'nqn.2026-01.example:pve',
    ASHLAR_PROXMOX_NODE_DIRECTORY => $directory,
    PATH => '/usr/bin:/bin',
);
$SIG{__WARN__} = sub { fail("warning: $_[0]") };
{
    no warnings 'once';
    $PVE::Storage::Custom::AshlarPlugin::PROGRAM = $program;
    $PVE::Storage::Custom::AshlarPlugin::CREDENTIAL_DIRECTORY = "$directory/private";
}

sub contents {
    my ($path) = @_;
    open my $file, '<', $path or die "failed to open $path: $!\n";
    local $/;
    return scalar readline $file;
}

# Arguments from a request or a configuration file are tainted.
sub taint {
    my ($value) = @_;
    return $value . substr $ARGV[0], 0, 0;
}

sub error_of : prototype(&) {
    my ($action) = @_;
    return eval { $action->(); 1 } ? 'no error' : $@;
}

sub volids {
    my ($storeid, @filters) = @_;
    return [sort map { $_->{volid} } @{ $plugin->list_images($storeid, $scfg, @filters) }];
}

sub allocate {
    my ($vmid, $name, $kibibytes) = @_;
    return $plugin->alloc_image(taint('fast'), $scfg, taint($vmid), 'raw', $name && taint($name), taint($kibibytes));
}

subtest 'reports the API version of the host, within the supported range' => sub {
    my %expected = (10 => 11, 11 => 11, 13 => 13, 16 => 16, 17 => 16);
    for my $host (sort keys %expected) {
        no warnings 'once';
        local *PVE::Storage::APIVER = sub { $host };
        is($plugin->api, $expected{$host}, "host version $host");
    }
};

subtest 'stores only a credential that is limited to a project' => sub {
    my ($limited, $unlimited) = map { contents("$directory/$_") } qw(limited unlimited);
    my $stored = "$directory/private/fast.ashlar";
    like(error_of { $plugin->on_add_hook('fast', $scfg) }, qr/--keyring/);
    like(error_of { $plugin->on_add_hook('fast', $scfg, keyring => $unlimited) }, qr/project/);
    is_deeply([glob "$directory/private/*"], [], 'a refused credential leaves no file');

    $plugin->on_add_hook(taint($_), $scfg, keyring => $limited) for qw(fast other);
    is((stat $stored)[2] & 0777, 0600, 'only the owner can read it');
    like(error_of { $plugin->on_update_hook('fast', {}, keyring => $unlimited) }, qr/project/);
    like(error_of { $plugin->on_update_hook('fast', {}, keyring => undef) }, qr/needs a credential/);
    $plugin->on_update_hook('fast', { 'ashlar-replicas' => 1 });
    ok(contents($stored) eq $limited, 'updates have kept the credential');

    my ($total, $available, $used, $is_active) = $plugin->status('fast', $scfg);
    ok($is_active && $available > 0 && $available <= $total, 'the storage is active and has capacity');
};

subtest 'allocates exact sizes under the names that Proxmox VE generates' => sub {
    is(allocate(100, undef, 4096), 'vm-100-disk-0');
    is(allocate(100, undef, 528), 'vm-100-disk-1');
    is(scalar $plugin->volume_size_info($scfg, 'fast', 'vm-100-disk-1'), 528 << 10, 'an EFI disk');

    my $path = $plugin->path($scfg, 'vm-100-cloudinit', 'fast');
    for my $name (qw(vm-100-cloudinit vm-100-state-Before_Upgrade vm-100-fleece-0)) {
        is(allocate(100, $name, 4096), $name);
        is_deeply(volids('fast', undef, ["fast:$name"]), ["fast:$name"], "$name is listed");
        is($plugin->path($scfg, $name, 'fast'), $path, 'the path was known in advance') if $name =~ /cloudinit/;
        $plugin->free_image('fast', $scfg, taint($name));
    }
    is_deeply(volids('fast', 100), ['fast:vm-100-disk-0', 'fast:vm-100-disk-1']);
    is_deeply(volids('fast', 101), [], 'another guest has no disks');
    is_deeply(volids('other'), [], 'another storage has no disks');

    $plugin->volume_resize($scfg, 'fast', 'vm-100-disk-0', taint(8 * $MIB), 0);
    my @info = $plugin->volume_size_info($scfg, 'fast', 'vm-100-disk-0');
    is_deeply([@info[0, 1]], [8 * $MIB, 'raw'], 'resized');
    my @listed = map { values %$_ } @{ $plugin->list_images('fast', $scfg) };
    is(scalar(grep { tainted($_) } $path, @info, @listed), 0, 'no result is tainted');
};

subtest 'allocates thin disks with the option sparse' => sub {
    my @arguments = (105, 'raw', undef, 4 << 20);
    isnt(error_of { $plugin->alloc_image('fast', $scfg, @arguments) }, 'no error', 'the pool is too small');
    is($plugin->alloc_image('fast', { %$scfg, sparse => 1 }, @arguments), 'vm-105-disk-0');
    $plugin->free_image('fast', $scfg, 'vm-105-disk-0');
};

subtest 'takes, restores and deletes snapshots' => sub {
    my @disk = ($scfg, 'fast', taint('vm-100-disk-0'));
    my @names = qw(Before_Upgrade vzdump);
    $plugin->volume_snapshot(@disk, taint($_)) for @names;
    $plugin->volume_snapshot_rollback(@disk, 'Before_Upgrade');
    is_deeply([sort keys %{ $plugin->volume_snapshot_info(@disk) }], \@names, 'a rollback keeps later snapshots');

    my $current = $plugin->qemu_blockdev_options(@disk, '10.0', {});
    my $snapshot = $plugin->qemu_blockdev_options(@disk, '10.0', { 'snapshot-name' => 'vzdump' });
    is($snapshot->{driver}, 'host_device');
    isnt($snapshot->{filename}, $current->{filename}, 'a snapshot has its own device');

    $plugin->volume_snapshot_delete(@disk, $_) for @names;
    is_deeply($plugin->volume_snapshot_info(@disk), {});
};

subtest 'creates templates and linked clones, and renames disks' => sub {
    ok(!$plugin->volume_has_feature($scfg, 'clone', 'fast', 'vm-100-disk-0'), 'a disk has no linked clones');
    my $template = $plugin->create_base('fast', $scfg, 'vm-100-disk-0');
    is($template, 'base-100-disk-0');
    ok($plugin->volume_has_feature($scfg, 'clone', 'fast', $template), 'a template has');

    my $clone = $plugin->clone_image($scfg, 'fast', $template, taint(101));
    is_deeply([$plugin->parse_volname($clone)], ['images', 'vm-101-disk-0', 101, $template, 100, 0, 'raw']);
    is_deeply(volids('fast', 101), ["fast:$clone"], 'the clone belongs to the new guest');
    $plugin->free_image('fast', $scfg, $_) for $clone, $template;

    is($plugin->rename_volume($scfg, 'fast', 'vm-100-disk-1', 102), 'fast:vm-102-disk-0');
    is_deeply(volids('fast'), ['fast:vm-102-disk-0']);
};

subtest 'imports and exports a stream' => sub {
    # A file replaces the device.
    my (undef, $device) = tempfile(DIR => $directory);
    no warnings qw(once redefine);
    local *PVE::Storage::Custom::AshlarPlugin::path = sub { $device };
    local *PVE::Storage::Custom::AshlarPlugin::activate_volume = sub { 1 };
    local *PVE::Storage::Custom::AshlarPlugin::deactivate_volume = sub { 1 };

    my $stream = pack('Q<', $MIB) . 'data' x ($MIB / 4);
    PVE::Tools::file_set_contents("$directory/stream", $stream, 0600);
    my $import = sub {
        my ($name, $may_rename) = @_;
        open my $input, '<', "$directory/stream" or die "failed to open the stream: $!\n";
        return $plugin->volume_import($scfg, 'fast', $input, $name, 'raw+size', undef, undef, 0, $may_rename);
    };
    like(error_of { $import->('vm-102-disk-0', 0) }, qr/already exists/);
    is($import->('vm-102-disk-0', 1), 'fast:vm-102-disk-1');
    is($import->('base-103-disk-2', 0), 'fast:base-103-disk-2');

    my ($output, $exported) = tempfile(DIR => $directory);
    $plugin->volume_export($scfg, 'fast', $output, 'vm-102-disk-1', 'raw+size');
    ok(contents($exported) eq $stream, 'the export equals the import');

    unlink $device;
    like(error_of { $import->('vm-104-disk-0', 0) }, qr/\Add /);
    is_deeply(volids('fast', 104), [], 'a failed import leaves no disk');
};

subtest 'refuses a credential that would hide the disks' => sub {
    my ($limited, $foreign) = map { contents("$directory/$_") } qw(limited foreign);
    like(error_of { $plugin->on_update_hook('fast', {}, keyring => $foreign) }, qr/would lose its disks/);
    ok(contents("$directory/private/fast.ashlar") eq $limited, 'the credential is unchanged');
    is(error_of { $plugin->on_update_hook('fast', {}, keyring => $limited) }, 'no error', 'the same project');
    is(error_of { $plugin->on_update_hook('other', {}, keyring => $foreign) }, 'no error', 'a storage without disks');
    $plugin->on_update_hook('other', {}, keyring => $limited);
};

subtest 'reports an error in one line' => sub {
    my $error = error_of { $plugin->volume_size_info($scfg, 'other', 'vm-102-disk-0') };
    like($error, qr/\Astorage 'other': error [^\n]*has no disk vm-102-disk-0[^\n]*\n\z/);
    like(error_of { $plugin->free_image('fast', $scfg, '--help') }, qr/invalid volume name.*vm-VMID-NAME/);
    like(error_of { $plugin->alloc_image('fast', $scfg, 100, 'qcow2', undef, 4096) }, qr/use raw/);
};

subtest 'logs warnings, and keeps them out of an error' => sub {
    my @warnings;
    local $SIG{__WARN__} = sub { push @warnings, @_ };
    no warnings qw(once redefine);
    local *PVE::Tools::run_command = sub {
        my ($command, %options) = @_;
        $options{errfunc}->($_) for 'ashlar: warning: waiting', 'ashlar: gave up';
        die "failed\n";
    };
    is(error_of { $plugin->activate_volume('fast', $scfg, 'vm-100-disk-0') }, "storage 'fast': gave up\n");
    is_deeply(\@warnings, ["storage 'fast': warning: waiting\n"]);
};

subtest 'removing a storage deletes only its credential' => sub {
    $plugin->on_delete_hook('other', $scfg) for 1 .. 2;
    is_deeply([glob "$directory/private/*"], ["$directory/private/fast.ashlar"]);
};

done_testing;

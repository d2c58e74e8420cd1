# Stands in for the two functions of Proxmox VE's PVE::Tools that the plugin calls.
package PVE::Tools;

use strict;
use warnings;

use File::Temp qw(tempfile);
use IPC::Open3 qw(open3);

sub file_set_contents {
    my ($path, $contents, $mode) = @_;
    open my $file, '>', $path or die "failed to create $path: $!\n";
    chmod $mode, $file or die "failed to set the mode of $path: $!\n";
    print {$file} $contents;
    close $file or die "failed to write $path: $!\n";
    return;
}

# Ignores the option `timeout`. The lines that it reports are tainted.
sub run_command {
    my ($command, %options) = @_;
    my %captured = map { $_ => scalar tempfile() } qw(outfunc errfunc);
    open my $empty, '<', '/dev/null' or die "failed to open /dev/null: $!\n";
    my $input = $options{input} // '<&' . fileno $empty;
    my $output = $options{output} // '>&' . fileno $captured{outfunc};
    waitpid open3($input, $output, '>&' . fileno $captured{errfunc}, @$command), 0;
    my $status = $?;

    for my $callback (grep { $options{$_} } keys %captured) {
        seek $captured{$callback}, 0, 0;
        $options{$callback}->(s/\n\z//r) for readline $captured{$callback};
    }
    die "$command->[0] ended with the wait status $status\n" if $status;
    return 0;
}

1;

# Stand-ins for the mail and web servers that the guides name. Needs machines.sh.

# The address at which the machines reach this script.
OUTSIDE=$SUBNET.254

# Accepts any login and any mail on stdin, and appends the dialog to the file $inbox.
smtp_session() {
    local line
    printf '220 mail\r\n'
    while read -r line; do
        echo "$line" >> "$inbox"
        case ${line^^} in
        EHLO*) printf '250-mail\r\n250 AUTH PLAIN\r\n' ;;
        AUTH*) printf '235 accepted\r\n' ;;
        DATA*)
            printf '354 continue\r\n'
            sed --unbuffered '/^\.\r$/ q' >> "$inbox"
            printf '250 accepted\r\n'
            ;;
        QUIT*) printf '221 closing\r\n' && return ;;
        *) printf '250 accepted\r\n' ;;
        esac
    done
}

# Accepts one HTTP request on stdin, and appends its body to the file $inbox.
webhook_session() {
    local length
    length=$(sed --unbuffered --quiet 's/^content-length: \([0-9]*\).*/\1/Ip; /^\r$/ q')
    head --bytes "$length" >> "$inbox"
    printf 'HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n'
}
export -f smtp_session webhook_session

is_listening() { "${@:2}" ss --no-header --listening --tcp "sport = $1" | grep .; }

# serve FUNCTION PORT SOCAT-ADDRESS-TYPE OPTIONS [PREFIX...]     What the port receives goes to $work/inbox.PORT.
serve() {
    inbox=$work/inbox.$2 "${@:5}" socat "$3:$2,fork,reuseaddr,$4" "EXEC:bash -c $1" &
    wait_until "port $2 is open" is_listening "$2" "${@:5}"
}

# Serves mail on the loopback address of each server, and with TLS on $OUTSIDE:465. The webhook is on $OUTSIDE:443.
# Their certificate is $work/services.pem.
start_receivers() {
    local server tls=bind=$OUTSIDE,cert=$work/services.pem,key=$work/services.key,verify=0
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=services \
        -addext "subjectAltName=IP:$OUTSIDE" -addext basicConstraints=CA:FALSE \
        -keyout "$work/services.key" -out "$work/services.pem"
    for server in "${SERVERS[@]}"; do
        serve smtp_session 25 TCP-LISTEN bind=127.0.0.1 ip netns exec "$server"
    done
    serve smtp_session 465 OPENSSL-LISTEN "$tls"
    serve webhook_session 443 OPENSSL-LISTEN "$tls"
}

# serve_files DIRECTORY     Serves it on $OUTSIDE:80.
serve_files() {
    python3 -m http.server --bind "$OUTSIDE" --directory "$1" 80 &> "$work/http.log" &
    wait_until "the web server listens" is_listening 80
}

# Serves the bucket `backups` on $OUTSIDE:9000, for the user `tester` with the password `q7Zr2mXw9LpT4vKd`.
start_s3() {
    mkdir -p "$work/s3/backups"
    MINIO_ROOT_USER=tester MINIO_ROOT_PASSWORD=q7Zr2mXw9LpT4vKd MINIO_BROWSER=off MINIO_UPDATE=off \
        "$repository/ops/scripts/conda-program" minio server --quiet --address "$OUTSIDE:9000" \
        --certs-dir "$work/s3-certificates" "$work/s3" &> "$work/s3.log" &
    wait_until "MinIO is ready" curl --fail --noproxy '*' "http://$OUTSIDE:9000/minio/health/cluster"
}

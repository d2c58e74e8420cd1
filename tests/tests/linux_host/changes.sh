# A resize reaches a connected host through an asynchronous event.
check "connects for changes" attach "$PORT_A"
eventually "namespace appears for changes" disk 1
before=$(bytes_of "$(disk 1)")
equal "the test grows the volume" "$(request resize $((before + 67108864)))" done
eventually "growth is seen" is_bytes "$(disk 1)" $((before + 67108864))
check "new space is usable" fio_verify "$(disk 1)" 2M --offset="$before"
check "old space still works" fio_verify "$(disk 1)" 2M
check "disconnects after changes" detach

positions:
  /tmp/.tmp1CTnpn/app.txt: "16"

positions:
  /tmp/.tmpJMUXC5/app.txt: "16"
